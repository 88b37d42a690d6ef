"""A request that arrives by itself is framed and checked like one in a pipeline."""

import pytest

import vaylix_protocol as vtp
from support.vtp2_requests import body, frame
from vaylix_protocol.grammar import parse_command
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory


async def test_a_value_that_looks_like_a_request_and_arrives_separately_stays_a_value(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        client, other = await server.login(), await server.login()
        value = frame(body(vtp.Set(b"inner", b"1")))
        commands = vtp.Get(b"k"), vtp.Set(b"k", value)
        data = b"".join(
            client.connection.send_request(bytes([n]) * 16, each) for n, each in enumerate(commands)
        )
        for chunk in data.partition(value):
            client.send_bytes(chunk)
            await other.ask(vtp.Ping())
        assert [await client.receive() for _ in commands] == [vtp.NotFound(), vtp.Ok()]
        assert await other.ask(vtp.Get(b"k")) == vtp.Value(value)
        assert await other.ask(vtp.Get(b"inner")) == vtp.NotFound()


@pytest.mark.medium
@pytest.mark.parametrize(
    ("change", "command"),
    [
        ("revoke permission read on app:* from apps", vtp.Get(b"app:1")),
        ("revoke permission write on app:* from apps", vtp.Set(b"app:1", b"new")),
        ("drop user app", vtp.Get(b"app:1")),
        ("maintenance on", vtp.Set(b"app:1", b"new")),
        ("ping", vtp.Get(b"app")),
        ("ping", vtp.Set(b"other", b"new")),
        ("ping", vtp.Get(b"app:" + b"k" * 1021)),
        ("ping", vtp.Set(b"app:1", b"v" * 21)),
    ],
)
async def test_a_client_that_asks_one_by_one_meets_every_check(tmp_path, change, command):
    async with serve_in_memory(tmp_path, Settings(max_value_bytes=20)) as server:
        admin = await server.login()
        for line in (
            "create user app password long-secret-1",
            "create role apps",
            "grant permission read on app:* to apps",
            "grant permission write on app:* to apps",
            "grant role apps to app",
        ):
            assert await admin.ask(parse_command(line)) == vtp.Ok()
        client = await server.login("app", "long-secret-1")
        for _ in range(2):
            assert await client.ask(vtp.Set(b"app:1", b"v" * 20)) == vtp.Ok()
            assert await client.ask(vtp.Get(b"app:1")) == vtp.Value(b"v" * 20)
        await admin.ask(parse_command(change))
        assert isinstance(await client.ask(command), vtp.ErrorReply)
        assert await admin.ask(vtp.Get(b"app:1")) == vtp.Value(b"v" * 20)
