"""How a toy server and its thread end."""

import asyncio
import socket
import ssl
from contextlib import suppress

import pytest

from vaylix_client.testing import ToyServer, toy_server_thread


@pytest.mark.parametrize("is_accepted", [False, True])
def test_a_toy_server_in_a_thread_closes_connections_within_their_tls_handshake(is_accepted):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with socket.socket() as peer:
        with toy_server_thread(ToyServer(tls=context)) as server:
            peer.connect(("127.0.0.1", server.port))
            for _ in range(3 * is_accepted):
                server.on_its_loop(lambda: None)
        peer.settimeout(10)
        with suppress(ConnectionResetError):
            assert peer.recv(1) == b""


class ServerWithTask(ToyServer):
    async def start(self):
        await super().start()
        self.stopping = asyncio.Event()
        self.task = asyncio.create_task(self.stopping.wait())

    async def stop(self):
        self.stopping.set()
        await self.task
        await super().stop()


def test_a_subclass_of_the_toy_server_ends_its_own_tasks():
    server = ServerWithTask()
    with toy_server_thread(server):
        pass
    assert server.task.result() is True


@pytest.mark.parametrize("iterations", range(5))
async def test_a_stop_closes_a_connection_that_is_being_accepted(iterations):
    with socket.socket() as peer:
        async with ToyServer() as server:
            peer.connect(("127.0.0.1", server.port))
            for _ in range(iterations):
                await asyncio.sleep(0)
        # The loop does not run meanwhile, so the stop itself must have closed it.
        peer.settimeout(10)
        with suppress(ConnectionResetError):
            assert peer.recv(1) == b""
