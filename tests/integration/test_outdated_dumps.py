"""Shell and console give the same warnings about the dumps of a paused node."""

from __future__ import annotations

import asyncio

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster
from vaylix_client.shell import main
from vaylix_protocol.reach import describe_reach
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import open_console

pytestmark = pytest.mark.medium

OLD = "may be old: its node was not up to date with a leader (replication_paused)"
LINES = [
    "backup",
    "backup to old.json",
    "backup verify from old.json",
    "restore check from old.json",
    "backup verify from s3://key:hunter2@bucket/a.json",
]


async def remarks_of_shell(node, line: str) -> list[str]:
    """Return the warnings and the reach that the shell writes to standard error."""
    settings = node.settings
    words = ["--port", str(settings.port), "--password", settings.password, *line.split()]
    result = await asyncio.to_thread(CliRunner().invoke, main, words, catch_exceptions=False)
    lines = result.stderr.splitlines()
    return [each.removeprefix("warning: ") for each in lines if each.startswith(("warn", "the "))]


async def test_the_console_shows_each_warning_of_the_shell(tmp_path) -> None:
    async with LocalCluster(tmp_path, follower_mode="redirect") as cluster:
        leader, paused, _ = await cluster.roles()
        assert await paused.ask(vtp.PauseReplication()) == vtp.Ok()
        assert await leader.ask(vtp.Set(b"new", b"1")) == vtp.Ok()
        stale = f"export --allow-stale-replica {tmp_path}/keys"
        assert await remarks_of_shell(paused, stale) == [describe_reach(None)]
        for line in (f"export {tmp_path}/keys", "backup to new.json", "restore from new.json"):
            (reach,) = await remarks_of_shell(leader, line)
            assert reach.endswith("Z")

        settings = ConsoleSettings(
            name="here",
            addresses=(f"127.0.0.1:{paused.settings.port}",),
            password=paused.settings.password,
            finds_members=False,
        )
        async with open_console(settings, size=(600, 30)) as driver:
            await driver.see(paused.name)
            await driver.press("b")
            await driver.see("y  confirm")
            await driver.press("y")
            await driver.see(f".json written at {paused.name}, by vaylix; this backup {OLD}")
            assert "verified" not in driver.screen
            for line in LINES:
                remarks = await remarks_of_shell(paused, line)
                assert remarks
                driver.console.say("")
                driver.console.run_line(line)
                if line.startswith("backup to"):
                    await driver.see("y  confirm")
                    await driver.press("y")
                await driver.see("; ".join(reversed(remarks)))
                assert "hunter2" not in driver.screen
                await driver.press("escape")
