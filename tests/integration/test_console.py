"""The console on real nodes, and in a real terminal."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import vaylix_protocol as vtp
from vaylix_client import connect
from vaylix_client.testing import toy_server_thread
from vaylix_server.testing import ClusterProcesses, ServerProcess
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import entries, open_console

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def test_it_reports_failures_of_three_nodes_and_transfers_leadership(tmp_path: Path) -> None:
    with ClusterProcesses(tmp_path) as cluster:
        leader = cluster.wait_for_leader()
        asyncio.run(watch(cluster, leader))


async def watch(cluster: ClusterProcesses, leader: str) -> None:
    """Kill the leader, suspend a second node, let both come back, and promote one by keys."""
    host, port = cluster.nodes[leader].address
    settings = ConsoleSettings(name="here", addresses=(f"{host}:{port}",), password="secret")
    async with open_console(settings) as driver:
        await driver.see("All 3 nodes are healthy", seconds=60)
        others = sorted(cluster.nodes.keys() - {leader})
        cluster.nodes[leader].kill()
        await driver.see(f"{leader} does not answer: ", seconds=60)
        await driver.see("Writes continue. No further node may fail.", seconds=60)
        await driver.see(f"replaced {leader} as leader", seconds=60)
        cluster.nodes[others[0]].signal(signal.SIGSTOP)
        await driver.see("QUORUM LOST: 1 of 3 nodes answer, 2 are needed", seconds=60)
        cluster.nodes[others[0]].signal(signal.SIGCONT)
        cluster.start(leader).wait_until_listening()
        await driver.press("r")
        await driver.see("1 may fail", seconds=60)
        leading = driver.console.fleet.cluster.leader_name
        rows = [node.name for node in driver.console.fleet.cluster.nodes]
        successor = next(name for name in rows if name != leading)
        await driver.press("g", *["down"] * rows.index(successor), "p")
        await driver.see(f"type {successor} to confirm")
        await driver.write(successor)
        await driver.press("enter")
        await driver.see(f"leadership moved to {successor}, by vaylix", seconds=60)


def test_its_lists_show_what_a_server_has(tmp_path: Path) -> None:
    with ServerProcess(tmp_path) as server:
        asyncio.run(browse(server))


async def browse(server: ServerProcess) -> None:
    """Make a user, a key and a backup; find them, and restore the backup."""
    host, port = server.address
    settings = ConsoleSettings(name="here", addresses=(f"{host}:{port}",))
    async with open_console(settings, size=(120, 30)) as driver:

        async def command(line: str, consent: str = "y") -> None:
            await driver.press("colon")
            await driver.write(line)
            await driver.press("enter")
            await driver.see("y  confirm" if consent == "y" else f"type {consent} to confirm")
            await driver.write(consent)
            await driver.press("enter" if consent != "y" else "r")
            await driver.see("done, by vaylix")

        await driver.see("One node, ready")
        await command("create user tim password Meadow-42-long!")
        await driver.press("4")
        await driver.see("tim                   ● enabled")
        await command("set greeting hello nx")
        await driver.press("1", "b")
        await driver.see("y  confirm")
        await driver.press("y")
        await driver.see("and verified, by vaylix")
        await command("del greeting", "greeting")
        await driver.press("3")
        await driver.see("● fits")
        await driver.press("enter")
        await driver.see("ALL KEYS OF here ARE REPLACED by the 1 of this backup.")
        await driver.write("here")
        await driver.press("enter")
        await driver.see("1 key restored")
        await driver.press("2", "slash")
        await driver.write("greeting")
        await driver.press("enter")
        await driver.see("greeting · 5 bytes · text · never expires")
        await driver.press("5")
        await driver.see("CREATE_USER")
        await driver.press("6")
        await driver.see("persistence.wal_sync_policy")


def test_a_user_who_may_read_some_keys_reads_them(tmp_path: Path) -> None:
    async def read(address: str, password: str) -> None:
        async with await connect(f"vaylix://{address}") as client:
            await client.set("app:1", "hello")
            await client.create_user("tim", password)
            await client.create_role("support")
            await client.grant_permission("read", "support", pattern="app:*")
            await client.grant_role("support", "tim")
        settings = ConsoleSettings(name="here", addresses=(address,), user="tim", password=password)
        async with open_console(settings) as driver:
            await driver.see("One node, ready")
            await driver.press("2")
            await driver.see("app:1 · 5 bytes")
            assert "Delete" not in driver.screen

    with ServerProcess(tmp_path) as server:
        asyncio.run(read(f"127.0.0.1:{server.address[1]}", "Meadow-42-long!"))


class Terminal:
    """A window of tmux, with a server of its own."""

    def __init__(self, socket: Path) -> None:
        self._tmux = ("tmux", "-S", str(socket), "-f", "/dev/null")

    def run(self, *words: str) -> str:
        """Run a command of tmux."""
        return subprocess.run(
            [*self._tmux, *words], check=True, capture_output=True, encoding="utf-8"
        ).stdout

    def see(self, text: str) -> str:
        """Wait until the window shows a text, and return the window with its colours."""
        end = time.monotonic() + 60
        while text not in (window := self.run("capture-pane", "-p")):
            assert time.monotonic() < end, window
            time.sleep(0.05)
        return self.run("capture-pane", "-p", "-e")


@contextmanager
def terminal(tmp_path: Path, url: str, **variables: str) -> Iterator[Terminal]:
    """Run the command in a window of 80x24."""
    window = Terminal(tmp_path / "tmux")
    settings = {"HOME": str(tmp_path), "LANG": "C.UTF-8", "TERM": "xterm-16color"} | variables
    program = [str(Path(sys.executable).with_name("vaylix-tui")), "--only", url]
    line = shlex.join(["env", "-i", *(f"{key}={value}" for key, value in settings.items())])
    line = f"{line} {shlex.join(program)}; echo ended with $?; sleep 60"
    window.run("new-session", "-d", "-x", "80", "-y", "24", line)
    try:
        yield window
    finally:
        window.run("kill-server")


@pytest.mark.skipif(shutil.which("tmux") is None, reason="needs tmux, a real terminal")
@pytest.mark.parametrize(
    ("variables", "sign"),
    [({}, "▲"), ({"TERM": "linux", "LANG": "C"}, "!"), ({"NO_COLOR": "1"}, "▲")],
    ids=["colours", "ascii", "no colours"],
)
def test_a_real_terminal_shows_it_at_any_size(
    tmp_path: Path, variables: dict[str, str], sign: str
) -> None:
    with toy_server_thread() as server:
        said = {"role": "standalone", "ready": "true", "status": "ready"}
        server.replies[vtp.Health] = entries(said | {"maintenance_mode": "true"})
        with terminal(tmp_path, server.url, **variables) as window:
            colours = window.see(f"{sign} Maintenance on 127.0.0.1:{server.port}")
            assert ("\x1b[33m" in colours or "\x1b[1;33m" in colours) is (
                "NO_COLOR" not in variables
            )
            if sign == "!":
                assert colours.isascii()
            window.run("resize-window", "-x", "40", "-y", "10")
            window.see(f" {sign} Maintenance on 127.0.0.1")
            window.see("? Help")
            window.run("send-keys", "q")
            window.see("ended with 0")


@pytest.mark.skipif(shutil.which("tmux") is None, reason="needs tmux, a real terminal")
def test_a_signal_ends_it_and_leaves_the_terminal_as_it_was(tmp_path: Path) -> None:
    with toy_server_thread() as server, terminal(tmp_path, server.url) as window:
        window.see("? Help")
        # The program is a child of the shell in the window.
        shell = window.run("list-panes", "-F", "#{pane_pid}").strip()
        children = Path(f"/proc/{shell}/task/{shell}/children").read_text("ascii").split()
        os.kill(int(children[0]), signal.SIGTERM)
        window.see("ended with 143")
        assert window.run("list-panes", "-F", "#{alternate_on}").strip() == "0"
