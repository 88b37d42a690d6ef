"""A failed allocation is an error reply. After a read the server goes on; a write stops writes."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

import pytest

import vaylix_protocol as vtp
from vaylix_server.testing import WireClient, serve_in_memory
from vaylix_storage import encoded

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.skipif(
    not encoded.IS_NATIVE, reason="the native module is not built here, or VAYLIX_PURE is set"
)

# Results of this size need an allocation: these values are copied one by one.
VALUE = b"v" * 400
MGET = vtp.MGet((b"k",) * 100)


@contextmanager
def failing_allocation(after: int = 0) -> Iterator[None]:
    from vaylix_storage.keyspace.native._native import fail_allocation  # noqa: PLC0415

    fail_allocation(after)
    try:
        yield
    finally:
        assert not fail_allocation(-1), "no allocation has failed"


async def ask_at_once(client: WireClient, *commands: vtp.Command) -> list[vtp.Reply]:
    send = client.connection.send_request
    client.send_bytes(b"".join(send(n.to_bytes(16), each) for n, each in enumerate(commands)))
    return [await client.receive() for _ in commands]


@pytest.mark.parametrize(
    "before",
    [
        pytest.param((vtp.Ping(),), id="answered at once"),
        pytest.param((vtp.Del((b"missing",)), vtp.Ping()), id="behind a write"),
    ],
)
async def test_a_read_without_memory_fails_and_the_server_goes_on(tmp_path, before):
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await client.ask(vtp.Set(b"k", VALUE)) == vtp.Ok()
        with failing_allocation():
            *earlier, refusal = await ask_at_once(client, *before, MGET)
        assert not any(isinstance(reply, vtp.ErrorReply) for reply in earlier)
        assert refusal.code == "SRV-005"
        assert "out of memory" in refusal.message
        assert await client.ask(vtp.Set(b"other", b"1")) == vtp.Ok()
        assert await client.ask(MGET) == vtp.Strings((VALUE,) * 100)


async def test_a_single_read_without_memory_is_tried_again(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await client.ask(vtp.Set(b"k", VALUE)) == vtp.Ok()
        with failing_allocation():
            assert await client.ask(MGET) == vtp.Strings((VALUE,) * 100)


@pytest.mark.parametrize("after", range(3))
async def test_a_write_without_memory_is_in_doubt_and_a_restart_recovers_it(tmp_path, after):
    keys = (b"a", b"b", b"c")
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        with failing_allocation(after):
            *_, reply = await ask_at_once(
                client, vtp.Multi(), *(vtp.Set(key, VALUE) for key in keys), vtp.Exec()
            )
        assert reply.code == "SRV-005"
        assert "out of memory" in reply.message
        other = await server.login()
        assert await other.ask(vtp.MGet(keys)) == vtp.Strings((None,) * 3)
        assert "out of memory" in (await other.ask(vtp.Set(b"later", b"1"))).message
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await client.ask(vtp.MGet((*keys, b"later"))) == vtp.Strings((*[VALUE] * 3, None))
