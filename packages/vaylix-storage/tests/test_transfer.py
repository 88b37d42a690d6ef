"""A snapshot that travels: opened by one node, sealed by the next with keys of its own."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from vaylix_storage import Batch, BatchKind, Engine, SnapshotMeta
from vaylix_storage.backend import Storage, wal_storage
from vaylix_storage.errors import CorruptionError, LogOrderError
from vaylix_storage.testing import MemoryVfs, counting_random_bytes

DATA = Path("/data")
# The second chunk is larger than a megabyte also after its compression.
NOISE = random.Random(5).randbytes(3_000_000)
SECTIONS = {"small": [b"abc"], "large": [bytes(10_000), NOISE, b"x"], "empty": []}


def open_storage(vfs: MemoryVfs, seed: int) -> Storage:
    engine = Engine.open(DATA, vfs=vfs, now_ms=1, random_bytes=counting_random_bytes(seed))
    return wal_storage(engine)


def append(storage: Storage, count: int) -> None:
    for _ in range(count):
        batch = Batch.create(
            first_index=storage.log.last_index + 1,
            count=1,
            term=2,
            kind=BatchKind.NOOP,
            timestamp_ms=7,
            payload=b"",
        )
        storage.log.append((batch,))
    storage.log.sync()


def take_snapshot(storage: Storage) -> None:
    sink = storage.snapshots.create(SnapshotMeta(storage.log.last_index, 2, 7, 8))
    for name, chunks in SECTIONS.items():
        sink.begin_section(name)
        for chunk in chunks:
            sink.add(chunk, 1)
    sink.finish()
    storage.snapshots.commit(9)


def content(storage: Storage) -> list[tuple[str, bytes]]:
    source = storage.snapshots.open_current()
    assert source is not None
    return list(source.chunks())


@pytest.fixture(scope="module")
def sender() -> Storage:
    storage = open_storage(MemoryVfs(), 1)
    append(storage, 5)
    take_snapshot(storage)
    return storage


def test_the_next_node_has_the_same_state_behind_other_keys(sender: Storage) -> None:
    vfs = MemoryVfs()
    receiver = open_storage(vfs, 2)
    append(receiver, 2)
    transfer = sender.group_snapshots.open_transfer()
    incoming = receiver.group_snapshots.receive()
    for offset in range(0, transfer.size_bytes, 100_000):
        assert incoming.info is None
        incoming.add(transfer.read(offset, 100_000))
    receiver.group_snapshots.install(incoming)
    assert content(receiver) == content(sender)
    assert receiver.encryption_key_id != sender.encryption_key_id
    assert (receiver.log.first_index, receiver.log.last_index) == (6, 5)
    append(receiver, 1)
    receiver.abandon()
    again = open_storage(vfs, 3)
    assert content(again) == content(sender)
    assert again.log.last_index == 6


def test_any_range_can_be_read_at_any_time(sender: Storage) -> None:
    transfer = sender.group_snapshots.open_transfer()
    whole, rng = transfer.read(0, transfer.size_bytes), random.Random(7)
    assert len(whole) == transfer.size_bytes
    for _ in range(100):
        offset, count = rng.randrange(len(whole)), rng.choice((1, 1000, 2_000_000))
        assert transfer.read(offset, count) == whole[offset : offset + count]
    assert transfer.read(0, 1) == whole[:1]
    assert transfer.read(len(whole), 1) == b""
    transfer.close()


@pytest.mark.parametrize("position", [3, 256, 283, 400, 2_000_000, -1])
def test_damage_on_the_way_is_found(sender: Storage, position: int) -> None:
    transfer = sender.group_snapshots.open_transfer()
    damaged = bytearray(transfer.read(0, transfer.size_bytes))
    damaged[position] ^= 1
    vfs = MemoryVfs()
    receiver = open_storage(vfs, 2)
    incoming = receiver.group_snapshots.receive()
    with pytest.raises(CorruptionError):
        incoming.add(bytes(damaged))
    incoming.abandon()
    assert vfs.list_directory(DATA / "snapshots") == []


def test_an_own_snapshot_that_is_older_by_now_does_not_count(sender: Storage) -> None:
    receiver = open_storage(MemoryVfs(), 2)
    append(receiver, 2)
    sink = receiver.snapshots.create(SnapshotMeta(2, 2, 7, 8))
    sink.finish()
    transfer = sender.group_snapshots.open_transfer()
    incoming = receiver.group_snapshots.receive()
    incoming.add(transfer.read(0, transfer.size_bytes))
    receiver.group_snapshots.install(incoming)
    with pytest.raises(LogOrderError):
        receiver.snapshots.commit(9)
    assert receiver.snapshots.current.index == 5


def test_the_owner_hears_of_an_installed_snapshot_once_it_is_current(sender: Storage) -> None:
    engine, heard = Engine.open(DATA, vfs=MemoryVfs(), now_ms=1), []
    receiver = wal_storage(engine, on_snapshot=lambda: heard.append(engine.manifest.current))
    transfer = sender.group_snapshots.open_transfer()
    incoming = receiver.group_snapshots.receive()
    incoming.add(transfer.read(0, transfer.size_bytes))
    transfer.close()
    receiver.group_snapshots.install(incoming)
    assert [entry.meta.index for entry in heard] == [5]
