"""Shell and console refuse the dump of a paused node, and warn of one that was forced."""

from __future__ import annotations

import asyncio

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster
from vaylix_client.shell import main
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import open_console

pytestmark = pytest.mark.medium

OLD = "may be old: its node was not up to date with a leader (replication_paused)"
LINES = [
    "backup",
    "backup verify from old.json",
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
            await driver.see("run MAINTENANCE ON at this node")
            assert await paused.ask(vtp.MaintenanceOn()) == vtp.Ok()
            assert await paused.ask(vtp.BackupTo("old.json")) == vtp.Ok()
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
                await driver.see("; ".join(reversed(remarks)))
                await driver.press("escape")
