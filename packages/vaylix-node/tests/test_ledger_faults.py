"""The ledger of examples/ as three processes, under kills, pauses, partitions and a replacement.

No transfer is ever sent twice, so the column `repeats` counts those that were applied twice.
"""

import asyncio
import itertools
import json
import os
import pty
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

from support.nodes import MIB, SECRET, Network, until, until_compacted
from vaylix_server.testing import free_ports

LEDGER = Path(__file__).resolve().parents[3] / "examples" / "ledger" / "ledger.py"
NAMES = ("n1", "n2", "n3")


class Ledgers:
    """The processes, and the answer to each transfer: done, failed or unknown."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.network = Network()
        self.processes = {}
        self.outcomes: dict[str, str] = {}
        self._readers = {}
        self._answers = {name: {} for name in NAMES}
        self._numbers = itertools.count()

    async def start(self, name: str) -> None:
        peers = [f"{peer}={address}" for peer, address in self.network.addresses.items()]
        listen = f"--listen=127.0.0.1:{self.network.ports[name]}"
        with (self.path / f"{name}.log").open("a") as log:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, LEDGER, name, *peers, listen, "--timeout=2.5"),
                cwd=self.path,
                env=os.environ | {"LEDGER_SECRET": SECRET},
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                limit=64 * MIB,
            )
        self.processes[name] = process
        self._readers[name] = asyncio.create_task(self._read(name, process))

    async def kill(self, *names: str) -> None:
        processes = [self.processes.pop(name) for name in names]
        for process in processes:
            with suppress(ProcessLookupError):
                process.kill()
        for name, process in zip(names, processes, strict=True):
            await self._readers[name]
            await process.wait()
            process.stdin.close()

    async def _read(self, name: str, process) -> None:
        answers = self._answers[name]
        while (line := await process.stdout.readline()).endswith(b"\n"):
            command, _, answer = line.decode().strip().partition(": ")
            answers.pop(command).set_result(answer)
        while answers:
            answers.popitem()[1].set_result("unknown")

    async def ask(self, name: str, *words: str) -> str:
        assert not self._readers[name].done(), self.log(name)
        answer = self._answers[name][" ".join(words[:2])] = asyncio.Future()
        self.processes[name].stdin.write(" ".join(words).encode() + b"\n")
        return await asyncio.shield(answer)

    async def transfer(self, name: str, memo: str = "") -> None:
        transfer_id = f"{name}-{next(self._numbers)}"
        self.outcomes[transfer_id] = "unknown"
        answer = await self.ask(name, "transfer", transfer_id, "bank", name, "1", memo)
        self.outcomes[transfer_id] = answer.split()[0]

    async def keep_busy(self, name: str) -> None:
        while True:
            if name in self.processes:
                await self.transfer(name)
            await asyncio.sleep(0.005)

    async def show(self, name: str, what: str) -> str:
        while (answer := await self.ask(name, "show", what)).startswith(("failed", "none")):
            await asyncio.sleep(0.05)
        return answer

    async def change(self, name: str, *words: str) -> None:
        while (await self.ask(name, *words)).startswith(("failed", "unknown")):
            await asyncio.sleep(0.05)

    async def answered(self, outcome: str, *names: str) -> None:
        """Wait until each node has answered so to a transfer that begins after now."""
        first = len(self.outcomes)

        def has_happened():
            new = itertools.islice(self.outcomes.items(), first, None)
            return {key[:2] for key, value in new if value == outcome} >= set(names)

        await until(has_happened)

    async def leader(self) -> tuple[str, list[str]]:
        """Return the leader and the followers, once all nodes serve."""
        await self.answered("done", *NAMES)
        leader = await self.show("n1", "leader")
        return leader, [name for name in NAMES if name != leader]

    def log(self, name: str) -> str:
        return (self.path / f"{name}.log").read_text()


async def inject_faults(ledgers: Ledgers) -> None:
    network = ledgers.network

    leader, followers = await ledgers.leader()
    ledgers.processes[leader].send_signal(signal.SIGSTOP)
    await ledgers.answered("done", *followers)
    ledgers.processes[leader].send_signal(signal.SIGCONT)

    # The leader logs proposals of a follower that hears nothing, and is then cut off itself.
    leader, followers = await ledgers.leader()
    network.hold(lambda _source, target: target == followers[0])
    await ledgers.answered("done", followers[1])
    network.isolate(leader)
    await ledgers.answered("done", *followers)
    await ledgers.answered("failed", leader)
    network.heal()

    for _ in range(3):
        await ledgers.leader()
        network.heal(loses=True)

    leader, followers = await ledgers.leader()
    await ledgers.kill(leader)
    await ledgers.answered("done", *followers)
    directories = [ledgers.path / f"ledger-{name}" for name in followers]
    await until_compacted(directories, lambda: ledgers.transfer(followers[0], "x" * MIB))
    await ledgers.start(leader)
    await ledgers.leader()
    assert "installed the leader's snapshot" in ledgers.log(leader)

    # The leader loses its disk, and is replaced.
    leader, followers = await ledgers.leader()
    await ledgers.kill(leader)
    shutil.rmtree(ledgers.path / f"ledger-{leader}")
    for path in ledgers.path.glob(f"ledger-{leader}.sqlite*"):
        path.unlink()
    await ledgers.change(followers[0], "remove", leader)
    await ledgers.start(leader)
    await ledgers.change(followers[0], "add", leader, network.addresses[leader])
    await ledgers.leader()

    await ledgers.kill(*NAMES)
    for name in NAMES:
        await ledgers.start(name)
    await ledgers.leader()


@pytest.mark.long
@pytest.mark.smoke
async def test_no_acknowledged_transfer_is_lost_or_applied_twice(tmp_path) -> None:
    ledgers = Ledgers(tmp_path)
    try:
        for name in NAMES:
            await ledgers.network.add(name)
        for name in NAMES:
            await ledgers.start(name)
        async with asyncio.TaskGroup() as tasks:
            clients = [tasks.create_task(ledgers.keep_busy(name)) for name in NAMES * 4]
            await inject_faults(ledgers)
            for client in clients:
                client.cancel()
        # Each node applies its earlier transfers before this one.
        for name in NAMES:
            await ledgers.transfer(name)
        tables = {await ledgers.show(name, "transfers") for name in NAMES}
        accounts = dict(json.loads(await ledgers.show("n1", "accounts")))
    finally:
        await ledgers.kill(*ledgers.processes)
        await ledgers.network.close()

    assert len(tables) == 1
    repeats = {row[0]: row[-1] for row in json.loads(tables.pop())}
    outcomes = ledgers.outcomes
    assert [key for key, count in repeats.items() if count] == []
    assert [key for key in outcomes if outcomes[key] == "done" and key not in repeats] == []
    assert [key for key in repeats if outcomes[key] == "failed"] == []
    for name in NAMES:
        numbers = [int(key[3:]) for key in repeats if key.startswith(name)]
        assert numbers == sorted(numbers)
        assert accounts[name] == len(numbers)
        assert "Traceback" not in ledgers.log(name)


def start_alone(path: Path, port: int, *program, **streams) -> subprocess.Popen:
    command = [sys.executable, *program, "a", f"a=127.0.0.1:{port}", "--timeout=60"]
    return subprocess.Popen(
        command, cwd=path, env=os.environ | {"LEDGER_SECRET": SECRET}, **streams
    )


# Runs the ledger, and ends it when `apply` has committed t2, before the node gets the result.
CUT_OFF = f"""
import os, runpy, sys

def trace(frame, event, _argument):
    if frame.f_code.co_qualname != "Ledger.apply":
        return None
    if event == "return" and frame.f_locals["transfer_id"] == "t2":
        os._exit(9)
    return trace

import vaylix_node._node
sys.settrace(trace)
runpy.run_path({str(LEDGER)!r}, run_name="__main__")
"""


@pytest.mark.long
def test_a_crash_right_after_the_commit_of_the_ledger_repeats_no_transfer(tmp_path) -> None:
    (port,), pipes = free_ports(1), {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with start_alone(tmp_path, port, "-c", CUT_OFF, **pipes) as ledger:
        ledger.communicate(b"".join(b"transfer t%d bank alice 1\n" % each for each in (1, 2, 3)))
    assert ledger.returncode == 9
    with closing(sqlite3.connect(tmp_path / "ledger-a.sqlite")) as database:
        assert database.execute("SELECT count(*) FROM transfers").fetchone() == (2,)
    with start_alone(tmp_path, port, LEDGER, **pipes) as ledger:
        rows = json.loads(ledger.communicate(b"show transfers\n")[0].partition(b": ")[2])
    assert [(row[0], row[-1]) for row in rows] == [("t1", 0), ("t2", 0), ("t3", 0)]


@pytest.mark.long
def test_a_terminal_gets_a_long_answer_and_stays_blocking(tmp_path) -> None:
    screen, terminal = pty.openpty()

    def ask(line: bytes, end: bytes) -> bytes:
        os.write(screen, line + b"\n")
        text = b""
        while end not in text:
            text += os.read(screen, 256)
        return text

    with start_alone(tmp_path, *free_ports(1), LEDGER, stdin=terminal, stdout=terminal) as ledger:
        try:
            for number in range(40):
                ask(b"transfer t%d bank %s 1" % (number, b"x" * 2000), b"done")
            assert os.get_blocking(terminal)
            assert ask(b"show transfers", b"]]").count(b"bank") == 40
            os.write(screen, b"\x04")
            assert ledger.wait() == 0
        finally:
            ledger.kill()
            os.close(screen)
            os.close(terminal)
