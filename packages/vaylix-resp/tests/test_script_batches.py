"""What the scripts of a batch, and the batches of several users, may do to each other."""

from __future__ import annotations

import asyncio
import os
import signal

import msgspec
import pytest

import vaylix_protocol as vtp
from support.resp import Failure, login_with, serve_resp
from vaylix_resp._jobs import evaluation
from vaylix_resp._scripts import runner
from vaylix_resp._scripts.messages import Batch
from vaylix_resp._scripts.process import WorkerProcess

WRITE = "local count = redis.call('incr', KEYS[1]) "
INCR = ["EVAL", WRITE + "return count", 1, "n"]
GET = ["EVAL", "return redis.call('get', KEYS[1])", 1, "n"]


class Messages:
    """Records the batches that reach the worker. `hold` delays the next one."""

    def __init__(self, monkeypatch):
        self.batches: list[Batch] = []
        self.worker = None
        self._hold = None
        send = WorkerProcess.send

        async def recorded(worker, message):
            self.batches.append(msgspec.msgpack.decode(message, type=Batch))
            self.worker, hold, self._hold = worker, self._hold, None
            if hold is not None:
                hold[0].set()
                await hold[1].wait()
            await send(worker, message)

        monkeypatch.setattr(WorkerProcess, "send", recorded)

    def hold(self):
        """Return an event that says that a batch waits, and one that lets it go on."""
        self._hold = asyncio.Event(), asyncio.Event()
        return self._hold

    @property
    def sizes(self):
        return [batch.call_count for batch in self.batches]


@pytest.fixture
def messages(monkeypatch):
    # A busy machine must not end a batch early.
    monkeypatch.setattr(runner, "BATCH_SECONDS_MAX", 3600)
    monkeypatch.setattr(evaluation, "SLOW_SECONDS", 3600)
    return Messages(monkeypatch)


async def send_as_one_batch(server, messages, commands):
    """Send each script on a connection of its own; return those when their batch is held."""
    first, *clients = [await server.login() for _ in range(1 + len(commands))]
    waits, goes_on = messages.hold()
    first.send("EVAL return 0")
    await waits.wait()
    for client, (database, command) in zip(clients, commands, strict=True):
        assert await client.ask(["SELECT", database]) == "OK"
        client.send(command)
    await (await server.login()).ask("PING")
    next_waits, next_goes_on = messages.hold()
    goes_on.set()
    await next_waits.wait()
    assert messages.sizes[-1] == len(commands)
    return clients, next_goes_on


@pytest.mark.medium
@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        ("while true do end", "more than 1 s"),
        ("local s = 'x' while true do s = s .. s end", "memory"),
        ("return ('x'):rep(2^10):rep(2^14 + 1)", "larger than"),
        ("for _ = 1, 2^60 do end", "process for scripts ended"),
    ],
    ids=["endless", "memory", "reply", "killed"],
)
async def test_a_bad_script_in_a_batch_changes_nothing_and_delays_no_other_command(
    tmp_path, messages, bad, reason
):
    async with serve_resp(tmp_path) as server:
        scripts = [INCR, INCR, ["EVAL", WRITE + bad, 1, "n"], INCR, INCR]
        clients, goes_on = await send_as_one_batch(server, messages, [(0, s) for s in scripts])
        other = await server.login()
        commands = "INCR a", "INCRBYFLOAT a 1", "WATCH a", "MULTI", "INCR a", "GET n", "EXEC"
        assert (await other.ask_all(*commands))[-1] == [3, None]
        goes_on.set()
        if "ended" in reason:
            while messages.worker.position() != 2:
                await asyncio.sleep(0.001)
            os.kill(messages.worker._process.pid, signal.SIGKILL)
        replies = [await client.receive() for client in clients]
        assert reason in replies.pop(2).text
        assert (replies, await other.ask("GET n")) == ([1, 2, 3, 4], b"4")


@pytest.mark.medium
async def test_a_batch_keeps_databases_apart_and_outlives_its_first_client(tmp_path, messages):
    async with serve_resp(tmp_path) as server:
        undeclared = ["EVAL", "return redis.call('get', 'n')", 1, "other"]
        commands = [(2, GET), (0, INCR), (1, INCR), (0, INCR), (1, undeclared), (2, GET)]
        (first, *clients), goes_on = await send_as_one_batch(server, messages, commands)
        first.writer.close()
        await (await server.login()).ask("PING")
        goes_on.set()
        replies = [await client.receive() for client in clients]
        assert "was not declared" in replies.pop(3).text
        assert replies == [1, 1, 2, None]


@pytest.mark.medium
@pytest.mark.parametrize("change", [vtp.RevokePermission("write", "*", "app"), vtp.DropUser("ann")])
async def test_scripts_write_nothing_if_their_right_ends_while_they_run_or_wait(
    tmp_path, messages, change
):
    async with serve_resp(tmp_path) as server:
        running = await login_with(server, read="*", write="*")
        waiting, admin = await server.login("ann", "a-long-password-1"), await server.login()
        waits, goes_on = messages.hold()
        running.send(INCR, "SET joined 1")
        await waits.wait()
        waiting.send(INCR)
        assert await (await server.memory.login()).ask(change) == vtp.Ok()
        goes_on.set()
        for client in (running, running, waiting):
            assert isinstance(await client.receive(), Failure)
        assert await admin.ask("MGET n joined") == [None, None]


@pytest.mark.medium
@pytest.mark.parametrize("is_transaction", [False, True])
async def test_scripts_with_messages_of_their_own_share_one_slice_of_the_worker(
    tmp_path, messages, is_transaction
):
    async with serve_resp(tmp_path) as server:
        # A user who may only read has each script checked.
        reader, other = await login_with(server, read="*"), await server.login()
        commands = ["MULTI", GET, GET, GET, "EXEC"] if is_transaction else [GET] * 3
        waits, goes_on = messages.hold()
        replies = asyncio.create_task(reader.ask_all(*commands))
        await waits.wait()
        other.send("EVAL return 0")
        await (await server.login()).ask("PING")
        goes_on.set()
        await asyncio.gather(replies, other.receive())
        assert [batch.keys for batch in messages.batches] == [[b"n"]] * 3 + [[]]


@pytest.mark.medium
@pytest.mark.parametrize("end", ["return 1", "x = 1"], ids=["returns", "breaks a limit"])
async def test_a_batch_ends_when_its_scripts_have_used_its_time_in_any_message(
    tmp_path, messages, monkeypatch, end
):
    monkeypatch.setattr(evaluation, "SLOW_SECONDS", 1e-9)
    async with serve_resp(tmp_path) as server:
        client, other = await server.login(), await server.login()
        waits, goes_on = messages.hold()
        client.send(["EVAL", end, 0], "INCRBYFLOAT f 1", ["EVAL", end, 0])
        await waits.wait()
        other.send(INCR)
        await (await server.login()).ask("PING")
        goes_on.set()
        assert await other.receive() == 1
        assert messages.batches[1].keys == [b"n"]


@pytest.mark.medium
async def test_a_message_has_few_large_values_since_the_worker_may_not_get_to_them(
    tmp_path, messages
):
    keys, value = [f"k{number}" for number in range(24)], bytes(200_000)
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask_all(*[["SET", key, value] for key in keys])
        assert await client.ask_all(INCR, *[["GET", key] for key in keys]) == [1, *[value] * 24]
        sizes = [sum(len(each or b"") for each in batch.values) for batch in messages.batches]
        assert max(sizes) < 8 * len(value)
