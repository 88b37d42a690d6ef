"""Any pipeline, cut anywhere, is answered as if its commands had come one by one."""

from __future__ import annotations

import asyncio
import tempfile
import threading
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

import vaylix_protocol as vtp
from vaylix_server.commands.table import COMMANDS as RECORDS
from vaylix_server.commands.translate import reply_of
from vaylix_server.connections.outbox import WAITING_MAX
from vaylix_server.settings import Settings
from vaylix_server.testing import WireClient, serve_in_memory
from vaylix_storage import Keyspace
from vaylix_storage.commands import Exec

KEYS = st.sampled_from([b"a", b"b", b"c", b"n"])
VALUES = st.sampled_from([b"", b"1", b"x", b"v" * 2000])
COMMANDS: st.SearchStrategy[vtp.Command] = st.one_of(
    st.builds(vtp.Get, KEYS),
    st.builds(vtp.Set, KEYS, VALUES),
    st.builds(
        vtp.Set, KEYS, VALUES, st.sampled_from(vtp.SetCondition), return_previous=st.booleans()
    ),
    st.builds(vtp.SetNx, KEYS, VALUES),
    st.builds(vtp.Incr, KEYS),
    st.builds(vtp.Del, st.lists(KEYS, max_size=3).map(tuple)),
    st.builds(vtp.MGet, st.lists(KEYS, max_size=3).map(tuple)),
    st.builds(vtp.MSet, st.lists(st.tuples(KEYS, VALUES), max_size=3).map(tuple)),
    st.builds(vtp.GetDel, KEYS),
    st.builds(vtp.Rename, KEYS, KEYS),
    st.builds(vtp.Exists, KEYS),
    st.builds(vtp.Ttl, KEYS),
    st.builds(vtp.Ping, st.none() | VALUES),
    st.sampled_from(
        [vtp.DbSize(), vtp.List(), vtp.Clear(), vtp.Multi(), vtp.Exec(), vtp.Discard()]
    ),
)


class Model:
    """One command after the other, with nothing clever about it."""

    def __init__(self) -> None:
        self.keyspace = Keyspace()
        self.queue: list[vtp.Command] | None = None

    def reply(self, command: vtp.Command) -> vtp.Reply:
        if isinstance(command, vtp.Multi):
            if self.queue is not None:
                return vtp.error_reply(vtp.ErrorCode.TRANSACTION_ALREADY_ACTIVE)
            self.queue = []
            return vtp.Ok()
        if isinstance(command, vtp.Exec | vtp.Discard):
            queue, self.queue = self.queue, None
            if queue is None:
                return vtp.error_reply(vtp.ErrorCode.NO_TRANSACTION)
            if isinstance(command, vtp.Discard):
                return vtp.Ok()
            prepared = Exec(tuple(RECORDS[type(part)].translate(part) for part in queue))
            return reply_of(prepared, self.keyspace.apply((prepared,), 1, want_results=True)[0])
        if self.queue is not None:
            self.queue.append(command)
            return vtp.Queued()
        single = RECORDS[type(command)].translate(command)
        return reply_of(single, self.keyspace.apply((single,), 1, want_results=True)[0])


@pytest.mark.medium
@hypothesis_settings(max_examples=80, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(COMMANDS, max_size=60), st.integers(1, 5000))
def test_any_pipeline_cut_anywhere(pipeline: list[vtp.Command], chunk: int) -> None:
    asyncio.run(compare(pipeline, chunk))


async def compare(pipeline: list[vtp.Command], chunk: int) -> None:
    model = Model()
    expected = [model.reply(command) for command in pipeline]
    with tempfile.TemporaryDirectory() as directory:
        settings = Settings(disable_auth=True, wal_sync="flush")
        async with serve_in_memory(Path(directory), settings) as server:
            client = await server.handshake()
            send_in_chunks(client, pipeline, chunk)
            assert [await client.receive() for _ in pipeline] == expected


def send_in_chunks(client: WireClient, pipeline: list[vtp.Command], chunk: int) -> None:
    frames = b"".join(
        client.connection.send_request(number.to_bytes(16, "big"), command)
        for number, command in enumerate(pipeline)
    )
    for start in range(0, len(frames), chunk):
        client.send_bytes(frames[start : start + chunk])


async def test_reads_of_more_clients_than_may_wait_in_one_turn_are_answered_in_order(tmp_path):
    async with serve_in_memory(tmp_path, Settings(disable_auth=True)) as server:
        clients = [await server.login() for _ in range(2 * WAITING_MAX + 1)]
        await clients[0].ask(vtp.Set(b"k", b"v"))
        asked = [client.ask(vtp.Get(key)) for key in (b"k", b"none") for client in clients]
        replies = await asyncio.gather(*asked)
    assert replies == [vtp.Value(b"v")] * len(clients) + [vtp.NotFound()] * len(clients)


async def test_a_read_in_front_of_a_write_is_answered_while_the_disk_hangs(tmp_path, monkeypatch):
    async with serve_in_memory(tmp_path, Settings(disable_auth=True)) as server:
        clients, disk = [await server.handshake() for _ in range(3)], threading.Event()
        monkeypatch.setattr("os.fdatasync", lambda _: disk.wait(60))
        try:
            for client in clients:
                encode, commands = (
                    client.connection.send_request,
                    (vtp.Get(b"k"), vtp.Set(b"k", b"v")),
                )
                client.send_bytes(b"".join(encode(bytes(16), command) for command in commands))
                assert await asyncio.wait_for(client.receive(), 10) == vtp.NotFound()
        finally:
            disk.set()
        assert [await client.receive() for client in clients] == [vtp.Ok()] * 3
