"""The console and the shell on a data engine that has dumps and a list of servers."""

import asyncio
import json
import os
import pty
import subprocess
import sys
import time
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import LocalNode, until
from support.whole_engine import WholeEngine
from vaylix_client.shell import main
from vaylix_server import Settings
from vaylix_server.testing import MemoryEngine, free_ports
from vaylix_storage import make_entry
from vaylix_tui.nodes import fleet
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import open_console

pytestmark = pytest.mark.medium

SHELL = Path(sys.executable).with_name("vaylix-client")


class Recording(WholeEngine):
    def __init__(self):
        super().__init__()
        self.steps = set()

    async def meet(self, step):
        self.steps.add(step)

    def report(self, name, address, age_seconds=0):
        content = json.dumps({"host": name, "address": address, "is_ready": True})
        self.reports[name] = content.encode(), time.monotonic() - age_seconds


@pytest.fixture
def engine():
    return Recording()


@asynccontextmanager
async def serving(directory, engine):
    (port,) = free_ports(1)
    settings = Settings(port=port, data_dir=directory, data_engine="in-memory", data_engine_url="-")
    node = LocalNode(settings, [engine])
    await node.start()

    async def has_read_the_list():
        return "servers_unknown" not in await node.fields(vtp.ShowCluster())

    try:
        await until(has_read_the_list)
        yield node
    finally:
        await node.stop()


def console_at(node, user="vaylix", password="vaylix"):
    addresses = (node.server.address,)
    return open_console(
        ConsoleSettings(name="db", addresses=addresses, user=user, password=password)
    )


async def test_the_console_lists_a_dead_server_at_once_and_dials_no_listed_one(
    tmp_path, engine, monkeypatch
):
    # The first poll is the only one.
    monkeypatch.setattr(fleet, "INTERVAL_SECONDS", 30.0)
    dialled = []
    async with await asyncio.start_server(lambda *_: dialled.append(1), "127.0.0.1") as other:
        address = f"127.0.0.1:{other.sockets[0].getsockname()[1]}"
        engine.report("other", address)
        engine.report("[red]dead", "[b]\x1b[2J\n" + "x" * 300, 60)
        async with serving(tmp_path, engine) as node, console_at(node) as driver:
            await driver.see("standalone")
            assert "▲ 2 of 3 servers are ready" in driver.screen
            dead, listed = (
                next(line for line in driver.screen.splitlines() if text in line)
                for text in ("[red]dead", address)
            )
            assert dead.startswith(r" [b]\u001b[2J\nxx")
            assert ("× silent" in dead, "● ready" in listed) == (True, True)
            await driver.press("0")
            await driver.see("Other servers of the data engine are listed only if")
            assert [each.address for each in driver.console.fleet.cluster.nodes] == [
                node.server.address
            ]
    assert dialled == []


async def test_servers_that_do_not_fit_are_counted_and_have_a_screen(tmp_path, engine):
    for number in range(100):
        engine.report(f"id-{number}", f"host-{number:02}.invalid:1", 60 * (number == 98))
    async with serving(tmp_path, engine) as node, console_at(node) as driver:
        await driver.see("100 of 101 servers are ready")
        shown = driver.screen.count(" s ago")
        assert f"and {101 - shown} more" in driver.screen
        assert ("host-98" in driver.screen, "host-99" in driver.screen) == (True, False)
        await driver.press("s")
        await driver.see("Servers of the data engine")
        await driver.press("G")
        await driver.see("host-99")
        await driver.press("escape")
        await driver.see("s lists all")


async def test_a_user_without_admin_learns_that_other_servers_are_hidden(tmp_path, engine):
    async with serving(tmp_path, engine) as node:
        assert await node.ask(vtp.CreateUser("ann", "correct-horse-1")) == vtp.Ok()
        async with console_at(node, "ann", "correct-horse-1") as driver:
            await driver.see("ann cannot see the other servers without the monitor permission")
            assert "Servers" not in driver.screen


@pytest.mark.long
async def test_the_console_dumps_clears_and_restores_and_never_counts(tmp_path, engine):
    async def confirm_for_all_servers():
        await driver.see("This affects ALL SERVERS OF THE DATABASE.")
        await driver.press("d", "b", "enter")

    async with serving(tmp_path, engine) as node, console_at(node) as driver:
        await node.ask(vtp.Set(b"kept", b"1"))
        await driver.see("1 of 1 server is ready")
        await driver.press("2")
        await driver.see("1 found")
        await driver.press("3")
        await driver.see("back them up with BACKUP or its tools")
        assert ("press n" in driver.screen, "Snapshot" in driver.screen) == (True, False)
        await driver.press("n")
        await driver.see("y  confirm")
        await driver.press("y")
        await driver.see("and verified")
        await driver.see("● fits")
        await driver.press("v")
        await driver.see("is valid")
        await driver.press("colon", *"backup", "enter")
        await driver.see('"kept"')
        await driver.press("escape", "colon", *"clear", "enter")
        await confirm_for_all_servers()
        await driver.see(": done")
        assert engine.entries == {}
        await driver.press("enter")
        await confirm_for_all_servers()
        await driver.see("1 key restored")
        assert list(engine.entries) == [b"kept"]

        engine.can_replace_all = False
        await driver.press("enter")
        await driver.see("SRV-016")
        assert "to confirm" not in driver.screen
    assert "count" not in engine.steps


async def test_an_engine_without_dumps_is_offered_none(tmp_path):
    async with serving(tmp_path, MemoryEngine()) as node, console_at(node) as driver:
        await driver.see("● One node, ready")
        assert ("b Backup" in driver.screen, "SERVER" in driver.screen) == (False, False)
        await driver.press("3")
        await driver.see("No dumps on this data engine; :backup says why.")
        assert "Restore" not in driver.screen
        await driver.press("colon", *"backup", "enter")
        await driver.see("SRV-016")


async def test_an_export_does_not_make_the_engine_count(tmp_path, engine):
    async with serving(tmp_path / "data", engine) as node:
        await node.ask(vtp.Set(b"kept", b"1"))
        words = ["--url", node.server.address, "export", str(tmp_path / "keys.jsonl")]
        result = await asyncio.to_thread(CliRunner().invoke, main, words)
    assert ("Exported 1 key" in result.stderr, "count" in engine.steps) == (True, False)


async def test_a_large_dump_shows_progress_although_its_length_is_unknown(tmp_path, engine):
    engine.entries |= {b"%d" % number: make_entry(b"v" * 9000, 1, 0, 1) for number in range(333)}
    screen, terminal = pty.openpty()
    with os.fdopen(screen, "rb", buffering=0) as shown, os.fdopen(terminal, "wb", 0) as errors:
        async with serving(tmp_path, engine) as node:
            words = [SHELL, "--url", node.server.address, "backup"]
            streams = {"stdout": subprocess.DEVNULL, "stderr": errors}
            await asyncio.to_thread(subprocess.run, words, check=True, **streams)
        errors.write(b"\n")
        assert b"333" in shown.readline()
