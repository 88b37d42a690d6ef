"""Restores and snapshots that are short of memory or disk, and restores that nobody finishes."""

import asyncio
import errno
import hashlib
import os

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from vaylix_protocol import CountReply, Ok
from vaylix_server.settings import Settings
from vaylix_server.snapshots import snapshotter
from vaylix_server.testing import serve_in_memory
from vaylix_server.write.run import FutureOwner, Run
from vaylix_storage import DiskSpace, RealVfs
from vaylix_storage.commands import RestoreBegin

MB = 1_000_000
COUNT = 30


async def fill(client, count=COUNT, prefix=b""):
    """Write a tenth of a megabyte for each key."""
    for number in range(count):
        assert await client.ask(vtp.Set(b"%s%d" % (prefix, number), os.urandom(MB // 10))) == Ok()


async def ask_with_upload(client, kind, dump):
    for offset in range(0, len(dump), MB):
        await client.ask(vtp.DumpUpload(offset, dump[offset : offset + MB]))
    return await client.ask(kind(vtp.DumpUpload.REFERENCE + hashlib.sha256(dump).hexdigest()))


@pytest.mark.medium
async def test_every_dump_of_a_server_has_a_checksum_that_every_reader_compares(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        client, path = await server.login(), tmp_path / "data/backups/bare"
        await fill(client, 12)
        assert await client.ask(vtp.BackupTo("a")) == Ok()
        fetched, part = b"", {}
        while b"sha256" not in part:
            part = dict((await client.ask(vtp.DumpDownload(len(fetched)))).pairs)
            fetched += part[b"data"]
        inline = (await client.ask(vtp.Backup())).data
        for dump in (fetched, inline, path.with_name("a").read_bytes()):
            assert b"checksum" not in dict(
                (await ask_with_upload(client, vtp.BackupVerify, dump)).pairs
            )
            path.write_bytes(damaged := dump.replace(b'"key":"7"', b'"key":"x"'))
            for kind in (vtp.BackupVerify, vtp.RestoreCheck, vtp.Restore):
                assert (await ask_with_upload(client, kind, damaged)).code == "SRV-029"
            assert (await client.ask(vtp.RestoreFrom("bare"))).code == "SRV-029"
        old = inline.partition(b',"content_sha256"')[0] + b"}"
        assert (b"checksum", b"missing") in (
            await ask_with_upload(client, vtp.BackupVerify, old)
        ).pairs


# Memory


@pytest.mark.medium
async def test_what_a_full_server_held_fits_it_once_it_is_empty(tmp_path, monkeypatch):
    # The process does not shrink when keys are removed.
    held = [10 * MB]
    monkeypatch.setattr("vaylix_server.app.composition.resident_bytes", lambda: held[0])
    async with serve_in_memory(tmp_path, Settings(max_memory_bytes=12_900_000)) as server:
        client, memory = await server.login(), server.server.services.memory
        memory.poll()
        # Polls are the test's from here on: a server passes its limit between two of them.
        poll, held[0] = memory.poll, 14 * MB
        monkeypatch.setattr(memory, "poll", lambda: None)
        await fill(client)
        assert await client.ask(vtp.BackupTo("full")) == Ok()
        await fill(client, 10, b"more")
        assert await client.ask(vtp.BackupTo("larger")) == Ok()
        poll()
        assert memory.is_full
        assert (await client.ask(vtp.RestoreCheckFrom("full"))).code == "SRV-013"
        await client.ask(vtp.Clear())
        assert await client.ask(vtp.RestoreFrom("full")) == CountReply(COUNT)
        await client.ask(vtp.Clear())
        for kind in (vtp.RestoreCheckFrom, vtp.RestoreFrom):
            assert "raise --max-memory-bytes" in (await client.ask(kind("larger"))).message
        dump = (tmp_path / "data/backups/full").read_bytes()
        assert await ask_with_upload(client, vtp.Restore, dump) == CountReply(COUNT)


# Disk


@pytest.fixture
def disk(tmp_path, monkeypatch):
    """The size of a disk that holds the log and the snapshots; a snapshot cannot pass it."""
    total, create = [100 * MB], RealVfs.create

    def free():
        used = 0
        for path in (*tmp_path.glob("data/wal/*"), *tmp_path.glob("data/snapshots/*")):
            # Without the space that the active segment reserves.
            used += 0 if path.name.startswith("active") else path.stat().st_size
        return max(total[0] - used, 0)

    class Bounded:
        def __init__(self, file):
            self.file = file

        def __getattr__(self, name):
            return getattr(self.file, name)

        def write_at(self, offset, data):
            if len(data) > free():
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self.file.write_at(offset, data)

    def create_bounded(vfs, path):
        file = create(vfs, path)
        return Bounded(file) if path.parent.name == "snapshots" else file

    monkeypatch.setattr(RealVfs, "disk_space", lambda *_: DiskSpace(total[0], free()))
    monkeypatch.setattr(RealVfs, "create", create_bounded)
    return total


SMALL_SEGMENTS = Settings(wal_segment_size_bytes=MB // 2, wal_retain_segments=1000)


@pytest.mark.medium
async def test_a_restore_needs_disk_space_and_counts_history_as_free(tmp_path, disk):
    async with serve_in_memory(tmp_path, SMALL_SEGMENTS) as server:
        client = await server.login()
        await fill(client)
        assert await client.ask(vtp.BackupTo("a")) == Ok()
        await client.ask(vtp.Clear())
        disk[0] = 5 * MB
        for kind in (vtp.RestoreCheckFrom, vtp.RestoreFrom):
            refusal = await client.ask(kind("a"))
            assert (refusal.code, "no space for the restore" in refusal.message) == (
                "SRV-004",
                True,
            )
        assert await client.ask(vtp.Set(b"k", b"v")) == Ok()
        assert await client.ask(vtp.Save()) == Ok()
        for kind in (vtp.RestoreCheckFrom, vtp.RestoreFrom):
            assert await client.ask(kind("a")) == CountReply(COUNT)


@pytest.mark.medium
async def test_a_restore_that_would_fill_the_disk_of_a_follower_is_refused(tmp_path, monkeypatch):
    async with serve_in_memory(tmp_path / "source") as server:
        client = await server.login()
        await fill(client, 1)
        dump = (await client.ask(vtp.Backup())).data.decode()
    async with LocalCluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.roles()
        assert await leader.ask(vtp.RestoreCheck(dump)) == CountReply(1)
        space = RealVfs.disk_space

        def small_at_the_follower(vfs, path):
            is_small = path.is_relative_to(follower.settings.data_dir)
            return DiskSpace(MB, 1000) if is_small else space(vfs, path)

        async def is_refused():
            return await leader.ask(vtp.RestoreCheck(dump)) != CountReply(1)

        monkeypatch.setattr(RealVfs, "disk_space", small_at_the_follower)
        await until(is_refused)
        assert f"{follower.name} has at most" in (await leader.ask(vtp.Restore(dump))).message


@pytest.mark.parametrize("is_asked", [True, False], ids=["SAVE", "automatic"])
async def test_a_snapshot_that_has_grown_takes_the_space_of_history(tmp_path, disk, is_asked):
    async with serve_in_memory(tmp_path, SMALL_SEGMENTS) as server:
        client, services = await server.login(), server.server.services
        await fill(client, 40)
        await client.ask_all([vtp.Clear(), vtp.Save()])
        await fill(client)
        disk[0] = 9 * MB
        if is_asked:
            assert await client.ask(vtp.Save()) == Ok()
        else:
            services.snapshotter.request()

            async def is_done():
                return services.snapshotter._task is None

            await until(is_done)
        assert services.metrics.snapshots == 2


async def test_a_snapshot_fails_on_a_full_disk_without_history(tmp_path, disk):
    async with serve_in_memory(tmp_path, SMALL_SEGMENTS) as server:
        client = await server.login()
        await fill(client)
        disk[0] = 4 * MB
        assert os.strerror(errno.ENOSPC) in (await client.ask(vtp.Save())).message
        disk[0] = 100 * MB


# Unfinished restores


async def begin_restore(server):
    """Log what a crash in a restore leaves."""
    owner, services = FutureOwner(), server.services
    run = Run(owner, "")
    run.add_write(b"", RestoreBegin(bytes(16)), 1)
    services.write_path.submit(run)
    await owner.outcome
    assert services.keyspace.is_being_restored


async def test_save_answers_after_a_crash_in_a_restore(tmp_path, monkeypatch):
    async with serve_in_memory(tmp_path) as server:
        await (await server.login()).ask(vtp.Set(b"k", b"v"))
        monkeypatch.setattr(server.server.services.backups.restorer, "poll", lambda: None)
        await begin_restore(server.server)
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await client.ask(vtp.Save()) == Ok()
        assert await client.ask(vtp.Get(b"k")) == vtp.Value(b"v")


@pytest.mark.medium
@pytest.mark.usefixtures("compared_nodes")
async def test_a_new_leader_ends_the_restore_of_the_old_one_after_maintenance(
    tmp_path, monkeypatch
):
    async with LocalCluster(tmp_path) as cluster:
        old, *others = await cluster.roles()
        monkeypatch.setattr(old.server.services.backups.restorer, "poll", lambda: None)
        await begin_restore(old.server)

        async def is_in_maintenance():
            return await old.ask(vtp.ClusterMaintenanceOn("")) == Ok()

        await until(is_in_maintenance)
        await old.stop()
        leader, follower = await cluster.roles(others)
        with monkeypatch.context() as patch:
            patch.setattr(snapshotter, "STALLED_SECONDS", 0)
            assert "an unfinished restore" in (await leader.ask(vtp.Save())).message
        assert await leader.ask(vtp.ClusterMaintenanceOff()) == Ok()
        assert await asyncio.gather(leader.ask(vtp.Save()), follower.ask(vtp.Save())) == [Ok()] * 2
