"""Data stops growing before the memory of the process ends."""

from __future__ import annotations

import asyncio
import errno
import os
import platform
import subprocess
import sys
import tracemalloc

import pytest

import vaylix_protocol as vtp
from vaylix_protocol import ErrorReply, Ok, reasons
from vaylix_server.limits.memory import container_limit
from vaylix_server.settings import Settings
from vaylix_server.system.platform import resident_bytes
from vaylix_server.testing import serve_in_memory
from vaylix_storage import ENTRY_OVERHEAD_BYTES, Keyspace

MIB = 1024 * 1024


@pytest.mark.long
async def test_at_the_limit_data_shrinks_and_grows_back_and_reads_go_on(tmp_path, monkeypatch):
    """The limit is a little above what the process holds already."""
    measured = resident_bytes()
    settings = Settings(max_memory_bytes=measured + 64 * MIB)

    def measure_until_the_limit():
        # The process may free a buffer or the garbage of an earlier test at any time. It would
        # then be below the limit again, and the server would rightly accept writes.
        nonlocal measured
        if measured < settings.max_memory_bytes:
            measured = resident_bytes()
        return measured

    monkeypatch.setattr("vaylix_server.app.composition.resident_bytes", measure_until_the_limit)
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.login()
        memory = server.server.services.memory
        kept = []
        value = b"v" * 200_000
        while True:
            key = b"%d" % len(kept)
            reply = await client.ask(vtp.Set(key, value))
            memory.poll()
            if isinstance(reply, ErrorReply):
                break
            kept.append(key)
        assert reply.code == "SRV-013"
        assert str(settings.max_memory_bytes) in reply.message
        for growing in (vtp.SetNx(b"n", b"v"), vtp.MSet(((b"n", b"v"),)), vtp.Incr(b"n")):
            assert isinstance(await client.ask(growing), ErrorReply), growing
        assert await client.ask(vtp.Get(kept[0])) == vtp.Value(value)
        health = await client.ask(vtp.Health())
        assert isinstance(health, vtp.Entries)
        assert b"memory_low" in dict(health.pairs)[b"reason"]
        assert dict(health.pairs)[b"ready"] == b"true"
        assert await client.ask(vtp.Del((kept[0], kept[1]))) == vtp.CountReply(2)
        memory.poll()
        assert await client.ask(vtp.Set(b"again", value)) == Ok()


def test_the_estimate_for_a_key_is_close_to_what_it_takes():
    keyspace, count = Keyspace(), 50_000
    keyspace.enable_revisions()
    tracemalloc.start()
    try:
        keyspace.set_all([b"%d" % key for key in range(count)], [b"v"] * count, 1_700_000_000_000)
        taken, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    estimate = ENTRY_OVERHEAD_BYTES * count
    assert 0.75 * estimate < taken - keyspace.table.content_bytes < estimate


@pytest.fixture
def held(monkeypatch):
    """What the process seems to hold, in a container whose limit gives it 10 MiB."""
    held = [0]
    monkeypatch.setattr("vaylix_server.app.composition.resident_bytes", lambda: held[0])
    monkeypatch.setattr("vaylix_server.app.live_settings.container_limit", lambda: 10 * MIB)
    return held


async def test_health_warns_at_nine_tenths_and_keys_expire_at_the_limit(tmp_path, held):
    async def reason_at(held_bytes):
        held[0] = held_bytes
        server.server.services.memory.poll()
        return dict((await client.ask(vtp.Health())).pairs)[b"reason"]

    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await reason_at(9 * MIB - 1) == b"none"
        assert (await reason_at(9 * MIB)).startswith(b"memory_low")
        assert await client.ask(vtp.Set(b"k", b"v")) == Ok()
        await reason_at(10 * MIB)
        assert (await client.ask(vtp.Set(b"l", b"v"))).code == "SRV-013"
        assert await client.ask(vtp.Expire(b"k", 1)) == vtp.Bool(True)
        while await client.ask(vtp.Set(b"l", b"v")) != Ok():
            await asyncio.sleep(0.01)
        assert await client.ask(vtp.Get(b"k")) == vtp.NotFound()


async def test_health_has_the_present_memory_use(tmp_path, held):
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        for held[0] in range(9 * MIB, 9 * MIB + 20):
            reason = dict((await client.ask(vtp.Health())).pairs)[b"reason"]
            assert reasons.explain_memory(held[0], 10 * MIB) in reason.decode()


async def test_above_the_limit_growth_ends_when_the_process_rises(tmp_path, held):
    async def accepts_at(held_bytes):
        held[0] = held_bytes
        server.server.services.memory.poll()
        reply = await client.ask(vtp.Set(b"probe", b"v"))
        await client.ask(vtp.Del((b"probe",)))
        return reply == Ok()

    keys = [b"%03d" % number for number in range(200)]
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        await client.ask_all([vtp.Set(key, bytes(1000)) for key in keys])
        assert not await accepts_at(10 * MIB)
        await client.ask(vtp.Del(tuple(keys[100:])))
        assert await accepts_at(10 * MIB + 1000)
        # It stays refused while the process stays larger, and resumes when that was transient.
        assert [await accepts_at(11 * MIB) for _ in range(3)] == [False] * 3
        assert await accepts_at(10 * MIB)
        assert not await accepts_at(11 * MIB)
        await client.ask(vtp.Del(tuple(keys[76:100])))
        assert not await accepts_at(11 * MIB)
        await client.ask(vtp.Del((keys[75],)))
        assert await accepts_at(11 * MIB)
        assert not await accepts_at(12 * MIB)


# In a process of its own, whose heap no other test has shaped.
BURST = """
import asyncio, pathlib, sys
import vaylix_protocol as vtp
from vaylix_server.system.platform import resident_bytes
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory

async def main():
    settings = Settings(disable_auth=True, max_memory_bytes=resident_bytes() + (60 << 20))
    async with serve_in_memory(pathlib.Path(sys.argv[1]), settings) as server:
        client = await server.handshake()
        # The blocks that stay keep the heap from shrinking at its top.
        blocks = [b"x" * size for _ in range(2000) for size in (60_000, 1000)]
        del blocks[::2]
        server.server.services.memory.poll()
        # The server may free the memory before a request arrives.
        assert server.server.services.memory.is_full
        async with asyncio.timeout(30):
            while await client.ask(vtp.Set(b"k", b"v")) != vtp.Ok():
                await asyncio.sleep(0.01)

asyncio.run(main())
"""


@pytest.mark.medium
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc keeps freed memory")
def test_writes_resume_when_the_memory_of_a_burst_is_freed(tmp_path):
    subprocess.run([sys.executable, "-c", BURST, str(tmp_path)], check=True)


async def test_a_dump_beyond_the_memory_limit_is_refused_and_changes_nothing(tmp_path, held):
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        await client.ask_all([vtp.Set(b"%d" % number, bytes(1000)) for number in range(100)])
        assert await client.ask(vtp.BackupTo("a.json")) == Ok()
        inline = vtp.Restore((tmp_path / "data/backups/a.json").read_text())
        kept = [vtp.Set(key, bytes(100_000)) for key in (b"a", b"b", b"c")]
        assert await client.ask_all([vtp.Clear(), *kept]) == [Ok()] * 4
        # Memory for the keys, but not to read the file.
        held[0] = 10 * MIB - 200_000
        for kind in (vtp.RestoreFrom, vtp.RestoreCheckFrom, vtp.BackupVerifyFrom):
            refusal = await client.ask(kind("a.json"))
            assert (refusal.code, str(10 * MIB) in refusal.message) == ("SRV-013", True)
        held[0] = 10 * MIB - 100_000
        assert (await client.ask(inline)).code == "SRV-013"
        assert await client.ask(vtp.DbSize()) == vtp.CountReply(3)
        held[0] = 10 * MIB - 300_000
        assert await client.ask(vtp.RestoreFrom("a.json")) == vtp.CountReply(100)


@pytest.mark.parametrize(
    ("cgroup", "files", "expected"),
    [
        ("0::/\n", {}, None),
        ("0::/\n", {"sys/fs/cgroup/memory.max": "1000\n"}, 900),
        ("0::/\n", {"sys/fs/cgroup/memory.max": "max\n"}, None),
        ("0::/caf\u00e9.slice\n", {"sys/fs/cgroup/caf\u00e9.slice/memory.max": "1000"}, 900),
        ("0::/caf\udce9\x1c\n", {"sys/fs/cgroup/caf\udce9\x1c/memory.max": "1000"}, 900),
        (
            "0::/a/b\n",
            {"sys/fs/cgroup/a/b/memory.max": "max", "sys/fs/cgroup/a/memory.max": "2000"},
            1800,
        ),
        (
            "4:cpu,memory:/docker/1\n1:name=systemd:/x\n",
            {"sys/fs/cgroup/memory/docker/1/memory.limit_in_bytes": "5000"},
            4500,
        ),
        (
            "4:memory:/hidden/task\n",
            {
                "sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712",
                "sys/fs/cgroup/memory/memory.stat": "rss 1\nhierarchical_memory_limit 3000\n",
            },
            2700,
        ),
        (
            "4:memory:/\n",
            {"sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712"},
            None,
        ),
    ],
)
def test_the_limit_of_the_container_is_the_default(tmp_path, cgroup, files, expected):
    for name, text in {"proc/self/cgroup": cgroup, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(os.fsencode(text))
    assert container_limit(tmp_path) == expected


def test_a_machine_without_control_groups_has_no_limit(tmp_path):
    assert container_limit(tmp_path) is None


@pytest.fixture
def resize(tmp_path, monkeypatch):
    """Sets `memory.max` of a process that holds 500 MiB, and returns when a server has read it."""
    for name in ("proc/self", "sys/fs/cgroup"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text("0::/\n")
    was_read = asyncio.Event()

    def read_limit():
        was_read.set()
        return container_limit(tmp_path)

    async def resize(size):
        (tmp_path / "sys/fs/cgroup/memory.max").write_text(f"{size}\n")
        was_read.clear()
        await asyncio.wait_for(was_read.wait(), 60)

    monkeypatch.setattr("vaylix_server.app.live_settings.container_limit", read_limit)
    monkeypatch.setattr("vaylix_server.app.composition.resident_bytes", lambda: 500 * MIB)
    monkeypatch.setattr("vaylix_server.app.housekeeping.CONTAINER_POLL_SECONDS", 0)
    return resize


@pytest.mark.parametrize("larger", [1000 * MIB, "max"])
async def test_the_default_limit_follows_a_resized_container(tmp_path, resize, larger):
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        await resize(400 * MIB)
        assert (await client.ask(vtp.Set(b"k", b"v"))).code == "SRV-013"
        info = dict((await client.ask(vtp.Info())).pairs)
        assert int(info[b"usage.memory_limit_bytes"]) == 360 * MIB
        assert server.server.services.budget.connections.limit_bytes == 0.75 * 90 * MIB
        await resize(larger)
        assert await client.ask(vtp.Set(b"k", b"v")) == Ok()
        assert dict((await client.ask(vtp.Health())).pairs)[b"reason"] == b"none"


async def test_a_configured_limit_stays_in_a_resized_container(tmp_path, resize):
    async with (
        serve_in_memory(tmp_path / "fixed", Settings(max_memory_bytes=900 * MIB)) as fixed,
        serve_in_memory(tmp_path / "following"),
    ):
        # Both servers tick at the same rate.
        await resize(400 * MIB)
        await resize(300 * MIB)
        assert await (await fixed.login()).ask(vtp.Set(b"k", b"v")) == Ok()


async def test_the_limit_stays_while_no_file_can_be_opened(tmp_path, resize, monkeypatch):
    def fail(_path):
        raise OSError(errno.EMFILE, "Too many open files")

    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        await resize(400 * MIB)
        with monkeypatch.context() as patch:
            patch.setattr("pathlib.Path.read_bytes", fail)
            await resize(400 * MIB)
            assert (await client.ask(vtp.Set(b"k", b"v"))).code == "SRV-013"
