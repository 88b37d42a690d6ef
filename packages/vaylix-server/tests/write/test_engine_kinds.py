"""Data engines that lack kinds, or lose them."""

import pytest

import vaylix_protocol as vtp
from vaylix_protocol import hashes
from vaylix_server import Settings
from vaylix_server.testing import EngineUnderTest, MemoryEngine, serve_in_memory
from vaylix_server.testing._engine_kit import check_kinds_follow_values
from vaylix_storage import make_entry


class WithoutKinds(MemoryEngine):
    stores_revisions = True


class LosingKinds(MemoryEngine):
    stores_revisions = stores_kinds = True

    async def meet(self, _step):
        for key, each in self.entries.items():
            self.entries[key] = make_entry(
                each.value, each.version, each.expires_at_ms, each.revision
            )


async def test_an_engine_without_kinds_refuses_a_hash(tmp_path):
    engine = WithoutKinds()
    settings = Settings(data_engine="in-memory", data_engine_url="unused", disable_auth=True)
    write = vtp.SetTyped(b"hash", hashes.encode_hash({b"a": b"1"}), hashes.KIND)
    async with serve_in_memory(tmp_path, settings, extra_plugins=[engine]) as server:
        client = await server.handshake()
        for reply in await client.ask_all([write, vtp.Atomic((), (vtp.Set(b"k", b""), write))]):
            assert (reply.code, "stores_kinds" in reply.message) == ("SRV-016", True)
    assert engine.entries == {}


async def test_the_kit_finds_a_lost_kind():
    (engine,) = LosingKinds().vaylix_data_engines()
    with pytest.raises(AssertionError, match="the kinds are"):
        await check_kinds_follow_values(EngineUnderTest(engine=engine, url="unused"))
