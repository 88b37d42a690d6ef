"""The local socket of a server, where the system says who connects."""

import asyncio
import socket

import pytest

from support.client_kinds import MAKERS, call
from vaylix_client import ConnectError, Pool, blocking, connect
from vaylix_client.testing import ToyServer, toy_server_thread
from vaylix_protocol import Auth


def test_all_clients_connect_without_a_login(tmp_path):
    with toy_server_thread(ToyServer(socket_path=str(tmp_path / "server.sock"))) as server:

        async def count():
            async with await connect(server.url) as client, Pool(server.url) as pool:
                return [await client.incr("n"), await pool.incr("n")]

        assert asyncio.run(count()) == [1, 2]
        with blocking.connect(server.url) as client, blocking.Pool(server.url) as pool:
            assert [client.incr("n"), pool.incr("n")] == [3, 4]
        assert not any(isinstance(command, Auth) for command in server.received)


def test_a_missing_socket_is_a_connect_error_with_its_path(tmp_path):
    path = tmp_path / "server.sock"
    for refused in (
        lambda: blocking.connect(f"vaylix+unix://{path}"),
        lambda: asyncio.run(connect(f"vaylix+unix://{path}")),
    ):
        with pytest.raises(ConnectError, match=f"cannot connect to {path}: No such file"):
            refused()


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_a_client_waits_for_room_in_the_queue_until_its_timeout(tmp_path, kind):
    path, loop = str(tmp_path / "server.sock"), asyncio.get_running_loop()
    url = f"vaylix+unix://{path}"
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as first:
        listener.bind(path)
        listener.listen(0)
        listener.settimeout(0)
        first.connect(path)
        connecting = asyncio.create_task(call(MAKERS[kind], url, connect_timeout_seconds=60))
        with pytest.raises(ConnectError, match=r"not connected within 0\.1 s"):
            await call(MAKERS[kind], url, connect_timeout_seconds=0.1)
        assert not connecting.done()
        listener.accept()[0].close()
        with (await loop.sock_accept(listener))[0] as accepted:
            assert await loop.sock_recv(accepted, 4) == b"VTP2"
        with pytest.raises(ConnectError):
            await connecting
