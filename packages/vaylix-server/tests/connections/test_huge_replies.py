"""A small request that asks for a huge reply."""

import tracemalloc

import pytest

import vaylix_protocol as vtp
from vaylix_server.testing import serve_in_memory


@pytest.mark.parametrize("first", [vtp.Exists(b"k"), vtp.DbSize()], ids=["native", "python"])
async def test_a_transaction_that_no_frame_can_answer_is_refused_without_copies(tmp_path, first):
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        keys = tuple(b"%d" % number for number in range(8))
        for key in keys:
            assert await client.ask(vtp.Set(key, bytes(250_000))) == vtp.Ok()
        for command in (vtp.Multi(), first, *[vtp.MGet(keys)] * 100):
            assert not isinstance(await client.ask(command), vtp.ErrorReply)
        tracemalloc.start()
        try:
            reply = await client.ask(vtp.Exec())
            assert tracemalloc.get_traced_memory()[1] < 4 * vtp.FRAME_BYTES_MAX
        finally:
            tracemalloc.stop()
        assert reply.code == "SRV-013"
        assert f"may take {vtp.FRAME_BYTES_MAX - 17};" in reply.message


async def test_many_guards_of_one_key_do_not_multiply_its_value(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await client.ask(vtp.Set(b"k", bytes(250_000))) == vtp.Ok()
        guards = (vtp.RevisionGuard(b"k", 0),) * vtp.GUARDS_MAX
        tracemalloc.start()
        try:
            reply = await client.ask(vtp.Atomic(guards, (vtp.Incr(b"n"),), vtp.Once(b"once", 9)))
            assert tracemalloc.get_traced_memory()[1] < vtp.FRAME_BYTES_MAX
        finally:
            tracemalloc.stop()
        assert reply.code == "SRV-013"
