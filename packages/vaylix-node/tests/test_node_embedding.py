"""A node among threads, other event loops and forked processes."""

import asyncio
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.nodes import SECRET, Cluster, Journal
from vaylix_node import (
    BlockingNode,
    DirectoryError,
    NodeStoppedError,
    NotAppliedError,
    OutcomeUnknownError,
    ReadTimeoutError,
    Role,
    recover,
)
from vaylix_server.testing import free_ports


@pytest.fixture
def options(tmp_path):
    return {
        "directory": str(tmp_path / "a"),
        "node_id": "a",
        "peers": {"a": f"127.0.0.1:{free_ports(1)[0]}"},
        "secret": SECRET,
        "election_timeout_seconds": 0.05,
    }


async def test_a_call_from_another_loop_is_refused_and_not_applied(tmp_path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = await cluster.start()
        for call in (
            *(node.propose(b"foreign"), node.read_barrier(), node.remove_member("n2")),
            *(node.take_snapshot(), node.wait_stopped(), node.__aexit__()),
        ):
            with pytest.raises(NotAppliedError, match="another event loop; use a `BlockingNode`"):
                await asyncio.to_thread(asyncio.run, call)
        assert await node.propose(b"own") == 1


def test_threads_propose_and_no_read_sees_half_of_a_command(options) -> None:
    class Twice(Journal):
        def apply(self, command):
            super().apply(command)
            time.sleep(0.001)
            return super().apply(command)

    def work(_number):
        count = node.propose(b"word")
        seen = node.read(lambda: len(journal.words))
        assert (seen >= count, seen % 2) == (True, 0)
        return count

    with BlockingNode(journal := Twice(), **options) as node, ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(work, range(40))) == list(range(2, 82, 2))
        with pytest.raises(StopIteration):
            node.read(lambda: next(iter(())))
        with pytest.raises(NotAppliedError, match="wait for itself"):
            node.read(lambda: node.propose(b""))
        with pytest.raises(NotAppliedError, match="no reachable successor"):
            node.transfer_leadership()
        with pytest.raises(NotAppliedError, match="last voter"):
            node.remove_member("a")
        node.add_member("a", options["peers"]["a"], wait_for_vote=True)
        assert (node.leader, node.members) == (node.node_id, options["peers"])
        node.take_snapshot()
    with BlockingNode(journal := Twice(), **options) as node:
        assert node.read(lambda: (len(journal.words), journal.restore_count)) == (80, 1)


def test_closing_a_blocking_node_ends_the_calls_of_other_threads(options) -> None:
    node = BlockingNode(Journal(), **options | {"peers": None, "listen": options["peers"]["a"]})
    with pytest.raises(NodeStoppedError, match="between `start` and `close`"):
        node.propose(b"")
    with ThreadPoolExecutor(3) as threads, node:
        changes = node.watch_status()
        assert next(changes).role is Role.JOINING
        proposal, rest = threads.submit(node.propose, b""), threads.submit(list, changes)
        waiting = threads.submit(node.wait_stopped)
        assert node.read(lambda: "no majority", stale=True) == "no majority"
    assert isinstance(proposal.exception(), NodeStoppedError)
    assert (rest.result(), waiting.result()) == ([node.status], None)
    with pytest.raises(NodeStoppedError, match="runs once"):
        node.start()


def test_a_start_can_wait_for_the_directory(options) -> None:
    second = BlockingNode(Journal(), **options, directory_timeout_seconds=100)
    with ThreadPoolExecutor(1) as thread, BlockingNode(Journal(), **options) as first:
        starting = thread.submit(second.start)
        first.propose(b"")
        with pytest.raises(DirectoryError, match="a node runs in one process"):
            BlockingNode(Journal(), **options, directory_timeout_seconds=0.2).start()
    assert starting.result().propose(b"") == 2
    second.close()


PROGRAM = """
import asyncio, os, sys
from vaylix_node import BlockingNode, Node, NodeStoppedError

class Machine:
    apply = snapshot = restore = bytes

options = {options!r}
"""
FORK = """
def count_tcp_sockets():
    with open("/proc/net/tcp") as table:
        inodes = {f"socket:[{row.split()[9]}]" for row in table}
    return sum(os.readlink(each.path) in inodes for each in os.scandir("/proc/self/fd"))

async def main():
    other = options | {"node_id": "b", "directory": options["directory"] + "b"}
    blocking, loop = BlockingNode(Machine(), **other).start(), asyncio.get_running_loop()
    async with Node(Machine(), **options) as node:
        await node.propose(b"before")
        await asyncio.to_thread(blocking.propose, b"before")
        assert count_tcp_sockets()
        if os.fork():
            await node.propose(b"after")
            os._exit(0)
        blocking.close()
        refused = 0
        for call in (
            lambda: blocking.propose(b"child"),
            lambda: asyncio.run_coroutine_threadsafe(node.propose(b"child"), loop),
        ):
            try:
                call()
            except NodeStoppedError as error:
                refused += "start the node after the fork" in str(error)
        print(f"{refused} refused, {count_tcp_sockets()} sockets", flush=True)
        sys.stdin.read()
        os._exit(0)

__import__(sys.argv[1]).run(main())
"""


@pytest.mark.long
@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_a_forked_child_is_refused_and_keeps_neither_sockets_nor_directory(options, loop) -> None:
    options["peers"] = {
        name: f"127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True)
    }
    options["election_timeout_seconds"] = 3600
    command = [sys.executable, "-c", PROGRAM.format(options=options) + FORK, loop]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdout.readline() == b"2 refused, 0 sockets\n"
        assert parent.wait() == 0
        with BlockingNode(journal := Journal(), **options):
            assert journal.words[0] == b"before"


@pytest.mark.medium
def test_the_exit_of_a_program_closes_its_blocking_node(options, tmp_path) -> None:
    text = (
        PROGRAM.format(options=options) + "BlockingNode(Machine(), **options).start().propose(b'')"
    )
    ended = subprocess.run([sys.executable, "-c", text], capture_output=True, check=False)
    assert (ended.returncode, b"Traceback" in ended.stderr) == (0, False), ended.stderr
    assert recover(tmp_path / "a", secret=SECRET, dry_run=True).unconfirmed_entries == 0


async def test_blocking_calls_keep_their_timeouts_during_a_slow_restore(tmp_path) -> None:
    has_begun, may_end, reads = threading.Event(), threading.Event(), []

    class Slow(Journal):
        def restore(self, chunks):
            has_begun.set()
            assert may_end.wait(60)
            super().restore(chunks)

    def call(node) -> None:
        assert has_begun.wait(60)
        for stale in (False, True):
            with pytest.raises(ReadTimeoutError, match="busy, probably in `restore`"):
                node.read(lambda: reads.append(1), stale=stale, timeout_seconds=0.01)
        with pytest.raises(OutcomeUnknownError, match="busy"):
            node.propose(b"", timeout_seconds=0.01)
        may_end.set()
        assert [word for word in node.read(lambda: list(slow.words)) if word] == [b"kept"]
        assert not reads

    async with Cluster(tmp_path, 1) as cluster:
        first = await cluster.start()
        await first.propose(b"kept")
        await cluster.compact(first)
        address, slow = f"127.0.0.1:{free_ports(1)[0]}", Slow()
        with BlockingNode(
            slow, directory=tmp_path / "n2", node_id="n2", secret=SECRET, listen=address
        ) as node:
            try:
                await first.add_member("n2", address)
                await asyncio.to_thread(call, node)
            finally:
                may_end.set()
