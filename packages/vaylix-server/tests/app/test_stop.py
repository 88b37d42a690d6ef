"""A shutdown abandons work that takes too long, and loses no acknowledged write."""

from __future__ import annotations

import asyncio
import gc
import socket
from contextlib import suppress
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from vaylix_protocol import Ok, Reply, Value
from vaylix_server.builtin.transport_tcp import vaylix_transports
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory


async def test_a_hung_command_and_the_final_snapshot_are_abandoned(tmp_path: Path) -> None:
    async def wait_for_ever() -> Reply:
        await asyncio.Event().wait()
        raise AssertionError

    async with serve_in_memory(tmp_path, Settings(stop_timeout_seconds=1)) as server:
        client = await server.login()
        assert await client.ask(vtp.Set(b"k", b"v")) == Ok()
        server.server.services.tasks.start(wait_for_ever(), lambda _reply: None)
    output = server.output.getvalue()
    assert "no time for a last snapshot" in output
    assert output.endswith("stopped; everything acknowledged is on disk\n")
    async with serve_in_memory(tmp_path) as server:
        assert await (await server.login()).ask(vtp.Get(b"k")) == Value(b"v")


async def test_a_cancelled_task_stops_its_server_completely(tmp_path: Path) -> None:
    """Time limits expire in this stop, which Python before 3.11.3 takes for cancellations."""
    outputs, is_serving = [], asyncio.Event()

    async def serve() -> None:
        async with serve_in_memory(tmp_path, Settings(stop_timeout_seconds=1)) as server:
            outputs.append(server.output)
            assert await (await server.login()).ask(vtp.Set(b"k", b"v")) == Ok()
            server.server.services.tasks.start(asyncio.Event().wait(), lambda _reply: None)
            is_serving.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(serve())
    await is_serving.wait()
    task.cancel()
    await asyncio.wait({task})
    assert task.cancelled()
    assert outputs[0].getvalue().endswith("stopped; everything acknowledged is on disk\n")


@pytest.mark.parametrize("turns", range(5))
async def test_a_connection_that_is_accepted_during_the_stop_is_closed(turns):
    class Closing(asyncio.Protocol):
        def connection_made(self, transport):
            transport.close()

    (tcp,) = vaylix_transports()
    listener = await tcp.listen("127.0.0.1", 0, Closing)
    await listener.start_accepting()
    # A socket that the server drops without closing it would otherwise be closed by the collector.
    gc.disable()
    try:
        with socket.create_connection(("127.0.0.1", int(listener.address.split(":")[1]))) as client:
            for _ in range(turns):
                await asyncio.sleep(0)
            listener.stop_accepting()
            await listener.wait_closed()
            client.setblocking(False)
            with suppress(ConnectionResetError):
                async with asyncio.timeout(10):
                    assert await asyncio.get_running_loop().sock_recv(client, 1) == b""
    finally:
        gc.enable()
