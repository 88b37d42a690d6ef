"""A server whose snapshot covers retained segments."""

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from vaylix_server.cli.tools import storage
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory

pytestmark = pytest.mark.medium

SETTINGS = Settings(disable_auth=True, snapshot_wal_bytes=5000)


async def write_history(path) -> None:
    async with serve_in_memory(path, SETTINGS) as server:
        client = await server.handshake()
        assert await client.ask(vtp.Set(b"k", bytes(6000))) == vtp.Ok()
        assert await client.ask(vtp.Save()) == vtp.Ok()


@pytest.mark.parametrize("offset", [20, 2000], ids=["header", "frame"])
async def test_a_server_starts_with_damaged_history_and_the_tools_repair_it(tmp_path, offset):
    def tool(*words):
        return CliRunner().invoke(storage, [*words, f"--data-dir={tmp_path / 'data'}"])

    await write_history(tmp_path)
    (segment,) = tmp_path.glob("data/wal/1-*.wal")
    content = bytearray(segment.read_bytes())
    content[offset] ^= 1
    segment.write_bytes(content)
    async with serve_in_memory(tmp_path, SETTINGS) as server:
        assert await (await server.handshake()).ask(vtp.Get(b"k")) == vtp.Value(bytes(6000))
    found = tool("verify")
    assert (found.exit_code, segment.name in found.output) == (8, True)
    assert "the recovery window then begins with entry 2" in tool("repair", "--yes").output
    assert tool("verify").exit_code == 0


async def test_history_does_not_make_a_snapshot_due_after_a_start(tmp_path):
    await write_history(tmp_path)
    async with serve_in_memory(tmp_path, SETTINGS) as server:
        snapshotter = server.server.services.snapshotter
        assert await (await server.handshake()).ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        snapshotter.poll()
        assert (snapshotter._task, snapshotter.last_duration_ms) == (None, None)
