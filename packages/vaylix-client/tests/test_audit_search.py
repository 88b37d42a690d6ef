"""The search of several nodes merges their records, and says what it has not searched."""

import asyncio
import json
import tracemalloc

import pytest

from vaylix_client.errors import server_error
from vaylix_client.internal.audit_search import AuditNode, AuditSearch, shown_time
from vaylix_client.reports import NodeReply
from vaylix_client.shell import _audit_report
from vaylix_client.shell._node_reports import Answer
from vaylix_client.shell._own_commands import parse_line
from vaylix_client.shell._screen import Screen
from vaylix_protocol import ErrorCode, SearchAudit, error_reply
from vaylix_protocol.grammar import OutputMode

NEW = {"extensions": "show_audit,search_audit"}


class Log:
    """A node whose records all match, and have these times in seconds. A page has one record."""

    def __init__(self, name, *seconds):
        self.name, self.seconds = name, [*seconds]
        self.faults, self.skipped, self.is_audited_key = {}, "", True
        self.call_count, self.is_old, self.fields = 0, False, {}

    @property
    def node(self):
        return AuditNode(self.name, NEW, self.execute)

    async def execute(self, call):
        self.call_count += 1
        await asyncio.sleep(0)
        if fault := self.faults.get(self.call_count):
            raise fault
        query = call.command
        number = int(query.cursor or len(self.seconds) + 1) - 1
        time_ms = self.seconds[number - 1] * 1000
        page = {"newest": number, "oldest": number, "oldest_ms": time_ms, "cursor": ""}
        page |= {"has_log_failed": "false"} | ({} if self.is_old else {"key": query.text})
        page |= {"skipped": self.skipped, "is_audited_key": json.dumps(self.is_audited_key)}
        if number > query.after and time_ms >= query.since_ms:
            record = dict.fromkeys(("username", "peer", "error_code"))
            record |= {"opcode": "SET", "event_type": "key_change", "status": "ok", "details": {}}
            record |= self.fields
            page[str(number)] = json.dumps({**record, "sequence": number, "timestamp_ms": time_ms})
            page["cursor"] = number if number > query.after + 1 else ""
        return {name: str(value) for name, value in page.items()}


def listed(search):
    return [(row.node, row.time_ms // 1000) for row in search.report().rows]


def at(seconds):
    return shown_time(seconds * 1000)


async def test_records_are_merged_by_time_and_a_short_log_is_named():
    search = AuditSearch(SearchAudit(since_ms=20_000), 100)
    await search.run([Log("a", 10, 30, 50).node, Log("b", 40).node])
    assert listed(search) == [("a", 50), ("b", 40), ("a", 30)]
    assert search.report().summary == f"3 records. Searched a and b since {at(20)}."
    assert search.report().notes == [f"b: the log begins at {at(40)}"]


async def test_the_count_bounds_the_rows_and_the_search():
    search, long = AuditSearch(SearchAudit(), 2), Log("a", *range(1, 100))
    await search.run([long.node, Log("b", 1, 200).node])
    assert listed(search) == [("b", 200), ("a", 99)]
    assert long.call_count < 5
    assert search.report().summary == f"2 records. Searched a and b since {at(99)}."
    assert "Only the newest 2 records" in search.report().notes[0]


async def test_each_node_that_is_not_searched_in_full_gets_a_note():
    failing, damaged = Log("c", 5, 30), Log("d", 5, 30)
    failing.faults[2] = server_error(error_reply(ErrorCode.SERVER_IO_FAILED, err="disk"))
    damaged.skipped, damaged.is_audited_key = "\n".join("ABCDEFGHIJKL"), False
    silent = AuditNode("a", {}, None, "no answer")
    search = AuditSearch(SearchAudit("k", since_ms=10_000), 100)
    await search.run([silent, failing.node, damaged.node])
    assert search.report().summary == f"2 records. Searched d since {at(10)}."
    assert search.report().notes == [
        "a: not searched: no answer",
        "c: the search failed: filesystem I/O failed: disk (SRV-004)",
        f"c: searched only back to {at(30)}",
        "d: not searched: A; B; C; D; E; F; G; H; I; J; further parts",
        'd: writes to a key "k" are not recorded: no pattern of --audit-keys covers it',
    ]


async def test_the_next_run_continues_a_cancelled_one_and_then_adds_new_records():
    search, log = AuditSearch(SearchAudit(), 100), Log("a", 1, 2, 3)
    log.faults[2] = asyncio.CancelledError()
    with pytest.raises(asyncio.CancelledError):
        await search.run([log.node])
    assert search.report().notes == [f"a: searched only back to {at(3)}"]
    log.seconds.append(4)
    await search.run([log.node])
    await search.run([log.node])
    assert listed(search) == [("a", 4), ("a", 3), ("a", 2), ("a", 1)]
    assert log.call_count == 5
    assert search.report().notes == [f"a: the log begins at {at(1)}"]


async def test_a_node_that_begins_a_new_log_is_searched_again():
    search = AuditSearch(SearchAudit(), 100)
    await search.run([Log("a", 1, 2, 3).node])
    await search.run([Log("a", 8, 9).node])
    assert listed(search)[:2] == [("a", 9), ("a", 8)]


async def test_a_search_waits_for_the_rate_limit():
    search, log = AuditSearch(SearchAudit(), 100), Log("a", 1, 2)
    log.faults[2] = server_error(error_reply(ErrorCode.RATE_LIMITED))
    await search.run([log.node])
    assert listed(search) == [("a", 2), ("a", 1)]


async def test_a_search_of_some_servers_of_a_data_engine_says_that_there_may_be_others():
    search, health = AuditSearch(SearchAudit(), 100), NEW | {"data_engine": "postgres"}
    await search.run([Log(name, 1).node._replace(health=health) for name in "ab"])
    assert "only if the URL names them" in search.report().notes[-1]


async def test_a_node_of_the_last_release_is_searched_and_gets_a_note():
    search, old = AuditSearch(SearchAudit("key=k", since_ms=2000), 100), Log("a", 1, 2)
    old.is_old, old.is_audited_key = True, False
    await search.run([old.node, Log("b", 1, 3).node])
    assert listed(search) == [("b", 3), ("a", 2)]
    assert search.report().notes == [
        "a: 0.19 names no dropped events or removed members, and finds no NAME=VALUE"
    ]


@pytest.mark.long
@pytest.mark.parametrize(("output", "factor"), [("table", 12), ("json", 3), ("jsonl", 4)])
def test_the_memory_of_a_report_is_in_proportion_to_its_output(
    tmp_path, monkeypatch, output, factor
):
    log, path = Log("a", *range(1, 3001)), tmp_path / "report"
    log.fields = {"peer": "10.0.0.7:50123", "details": {"key": "config/mode", "port": "vtp2"}}
    log.fields |= {"previous_hash": "0" * 64, "event_hash": "1" * 64, "request_id": "2" * 36}

    async def connect(*_):
        return log.node

    answer = Answer(NodeReply("a", NEW, {}), None)
    monkeypatch.setattr(_audit_report, "ask_all", lambda *_: ([answer], []))
    monkeypatch.setattr(_audit_report, "_connect", connect)
    request = parse_line("report audit --count 3000", may_watch=False)
    with path.open("w") as file:
        tracemalloc.start()
        try:
            _audit_report.show_audit_report(request, None, Screen(file, output=OutputMode(output)))
            peak_bytes = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    assert path.read_text().count("config/mode") == 3000
    assert peak_bytes < factor * path.stat().st_size
