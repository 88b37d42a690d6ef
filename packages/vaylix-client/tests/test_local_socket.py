"""The local socket of a server, where the system says who connects."""

import asyncio

import pytest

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
