"""The audit screen during a search that does not end."""

import json

import pytest

import vaylix_protocol as vtp
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import ToyCluster, entries, open_console

pytestmark = pytest.mark.long

# At noon in UTC, so that its local date is in the same month everywhere.
TIME_MS = 1_781_524_800_000


def record(number, opcode, event_type="command", **details):
    fields = {"sequence": number, "timestamp_ms": TIME_MS + number, "details": details}
    fields |= {"username": "ann", "peer": "10.0.0.7:1", "status": "ok", "error_code": None}
    return {str(number): json.dumps(fields | {"opcode": opcode, "event_type": event_type})}


def page(cursor="", **records):
    fields = {"newest": "9000", "oldest": "1", "oldest_ms": str(TIME_MS), "cursor": cursor}
    fields |= {"skipped": "", "is_audited_key": "true", "has_log_failed": "false", "key": ""}
    return entries(fields | records)


def console_on(toys):
    addresses = tuple(toys.addresses.values())
    return open_console(ConsoleSettings(name="x", addresses=addresses, user="ada", password="ada"))


def let_search(toys, reply):
    for name, toy in toys.nodes.items():
        toys.say(name, said={"extensions": "show_audit,search_audit"})
        toy.replies[vtp.SearchAudit] = reply


def searches(toy):
    return [each for each in toy.received if isinstance(each, vtp.SearchAudit)]


async def test_a_long_search_shows_progress_and_can_be_stopped_and_continued():
    async with ToyCluster() as toys:
        let_search(toys, page("5.5", **record(9, "SET", key="k")))
        async with console_on(toys) as driver:
            await driver.see("All 3 nodes are healthy")
            await driver.press("5")
            await driver.see(" 000 searched; esc stops")
            await driver.press("escape")
            await driver.see("stopped; r continues")
            assert "searched only back to 2026-06-" in driver.screen
            assert "key=k" in driver.screen
            let_search(toys, page())
            count = len(searches(toys.nodes["node-1"]))
            await driver.press("r")
            await driver.see("3 records. Searched node-1, node-2 and node-3.")
            assert searches(toys.nodes["node-1"])[count].cursor == "5.5"


async def test_older_records_are_fetched_up_to_a_bound():
    records = {key: text for n in range(1, 2201) for key, text in record(n, "SET").items()}
    async with ToyCluster() as toys:
        let_search(toys, page(**records))
        async with console_on(toys) as driver:
            await driver.see("All 3 nodes are healthy")
            await driver.press("5")
            for count in (200, 400, 800, 1600, 3200, 6400):
                await driver.see(f"{count} records. Searched node-1, node-2 and node-3")
                await driver.press("o")
            await driver.see("The list is full")


async def test_members_that_are_not_polled_get_a_note():
    async with ToyCluster() as toys:
        let_search(toys, page())
        only = {"addresses": (toys.addresses["node-1"],), "finds_members": False}
        async with open_console(
            ConsoleSettings(name="x", user="ada", password="ada", **only)
        ) as driver:
            await driver.see("1 of 3 nodes polled")
            await driver.press("5")
            await driver.see("node-2, node-3: not searched: this console does not poll it")


async def test_a_hole_is_named_and_a_slow_command_has_no_result():
    hole = "the log of node-4 before its removal from the cluster"
    async with ToyCluster() as toys:
        let_search(toys, page(skipped=hole, **record(9, "AUTH", "slow_command")))
        async with console_on(toys) as driver:
            await driver.see("All 3 nodes are healthy")
            await driver.press("5")
            await driver.see("not searched: the log of node-4")
            await driver.see("ann from 10.0.0.7:1: –")


async def test_a_refused_search_is_not_repeated_by_the_polls():
    async with ToyCluster() as toys:
        let_search(toys, page())
        refusing, other = toys.nodes["node-1"], toys.nodes["node-2"]
        refusing.replies[vtp.SearchAudit] = vtp.error_reply(vtp.ErrorCode.PERMISSION_DENIED)
        async with console_on(toys) as driver:
            await driver.see("All 3 nodes are healthy")
            await driver.press("minus", "minus", "5")
            await driver.see("node-1: not searched: ")
            count = len(searches(refusing))
            other.replies[vtp.SearchAudit] = page(**record(9, "DROP_ROLE"))
            await driver.see("DROP_ROLE")
            assert len(searches(refusing)) == count
