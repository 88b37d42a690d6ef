"""What a loop turn looks like from the transport's side."""

from __future__ import annotations

import asyncio
import random
import socket

from vaylix_client import connect
from vaylix_client._aio.link import Link
from vaylix_client._base.settings import Settings
from vaylix_client._connection.session import Cause
from vaylix_client.testing import ToyServer
from vaylix_protocol import ClientHello, Connection, ConnectionSettings, Get, Request, Role, Value


class RecordingTransport(asyncio.Transport):
    """Keeps what is written, a chunk per write."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[bytes] = []

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.writes.append(bytes(data))

    def is_closing(self) -> bool:
        return False

    def close(self) -> None:
        """Nothing to close."""

    def abort(self) -> None:
        """Nothing to abort."""


def _ready_link() -> tuple[Link, RecordingTransport, Connection]:
    settings = Settings(call_timeout_seconds=None)
    link = Link(settings)
    transport = RecordingTransport()
    link.connection_made(transport)
    server = Connection(Role.SERVER, ConnectionSettings())
    (hello,) = server.receive_data(transport.writes.pop())
    assert isinstance(hello, ClientHello)
    link.data_received(server.accept(hello, bytes(16)))
    return link, transport, server


def _start_gets(link: Link, count: int) -> list[asyncio.Task[object]]:
    return [
        asyncio.create_task(link.exchange(Get(str(number).encode()), reads_only=True))
        for number in range(count)
    ]


async def test_all_requests_of_one_loop_turn_leave_in_one_write() -> None:
    link, transport, server = _ready_link()
    tasks = _start_gets(link, 100)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    (written,) = transport.writes
    requests = [event for event in server.receive_data(written) if isinstance(event, Request)]
    assert len(requests) == 100
    answers = b"".join(server.send_value(request.request_id, b"x") for request in requests)
    link.data_received(answers)
    assert await asyncio.gather(*tasks) == [Value(b"x")] * 100


async def test_nothing_is_written_while_the_transport_is_full() -> None:
    link, transport, _ = _ready_link()
    link.pause_writing()
    tasks = _start_gets(link, 3)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert transport.writes == []
    link.resume_writing()
    assert len(transport.writes) == 1
    link.abort(Cause.io_error("test over"))
    await asyncio.gather(*tasks)


async def test_no_task_is_made_for_a_request() -> None:
    link, _, _ = _ready_link()
    tasks = _start_gets(link, 10)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    current = asyncio.current_task()
    assert current is not None
    # The ten callers, the test itself, and on some versions the one that bounds its time.
    assert len(asyncio.all_tasks()) <= 2 + len(tasks)
    link.abort(Cause.io_error("test over"))
    await asyncio.gather(*tasks)


def test_only_large_replies_get_reads_that_are_large_enough_to_map_memory(monkeypatch) -> None:
    sizes, receive = [], socket.socket.recv
    value = random.Random(1).randbytes(3_000_000)

    def recv(sock, size, *flags):
        sizes.append((sock.getpeername(), size))
        return receive(sock, size, *flags)

    async def read_sizes():
        async with ToyServer() as server, await connect(f"127.0.0.1:{server.port}") as client:
            await client.set("k", value)
            with monkeypatch.context() as patch:
                patch.setattr(socket.socket, "recv", recv)
                assert await client.get("k") == value
                for _ in range(2):
                    await client.get("absent")
            return [size for peer, size in sizes if peer == ("127.0.0.1", server.port)]

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        first, *middle, last = runner.run(read_sizes())
    assert max(first, last) < 128 * 1024 < max(middle)
