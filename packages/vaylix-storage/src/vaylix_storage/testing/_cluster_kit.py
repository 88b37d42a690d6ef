"""The further rules of a backend that serves a cluster or a continuous backup.

Each check takes two empty storages of the backend: that of a member, and that of its peer. A check
ends a storage with `abandon`, so it cannot tell whether a sync reaches the disk.
"""

from __future__ import annotations

import random
from contextlib import closing
from typing import TYPE_CHECKING, Final

from vaylix_storage.errors import LogOrderError
from vaylix_storage.format._batch import HardState
from vaylix_storage.testing.backend_kit import (
    _SECTION,
    _begin,
    _chunks,
    _meta,
    _refused,
    _take_snapshot,
    make_batch,
)

if TYPE_CHECKING:
    from vaylix_storage.backend import IncomingSnapshot, SnapshotTransfer
    from vaylix_storage.format._batch import Batch
    from vaylix_storage.testing.backend_kit import BackendUnderTest

_BATCHES: Final = [make_batch(1), make_batch(2, count=3), make_batch(5), make_batch(6, term=3)]
_VOTE: Final = HardState(term=4, vote=b"n2", commit=1)
_PIECE_BYTES: Final = 1000
# Incompressible, so that a transfer has several pieces.
_STATE: Final = random.Random(1).randbytes(5 * _PIECE_BYTES)  # noqa: S311


class _Member:
    """The storage of a cluster member that has appended these batches, and has voted."""

    def __init__(self, backend: BackendUnderTest, batches: list[Batch]) -> None:
        assert backend.is_durable, "a member of a cluster needs a durable backend"
        self._backend = backend
        self._open()
        self.append(batches, _VOTE)

    def _open(self) -> None:
        self.storage = storage = self._backend.open()
        assert storage.group_log is not None, "the storage has no group_log"
        assert storage.group_snapshots is not None, "the storage has no group_snapshots"
        self.log, self.snapshots = storage.group_log, storage.group_snapshots

    def close(self) -> None:
        self.storage.abandon()

    def restart(self) -> None:
        self.close()
        self._open()

    def append(self, batches: list[Batch], hard_state: HardState | None = None) -> None:
        self.log.append(batches, hard_state)
        self.log.sync()

    def expect(self, after: int, batches: list[Batch], hard_state: HardState = _VOTE) -> None:
        """Compare the log after an entry, and the hard state, now and after a restart."""
        end = batches[-1].last_index if batches else after
        for when in ("before a restart", "after a restart"):
            assert self.log.hard_state == hard_state, f"the hard state differs {when}"
            for log in (self.log, self.storage.log):
                assert log.last_index == end, f"the log does not end with entry {end} {when}"
                assert list(log.read(after + 1)) == batches, f"the entries differ {when}"
            assert self.log.durable_index == end, f"durable_index is not {end} {when}"
            self.restart()

    def offer(self, last: Batch) -> SnapshotTransfer:
        _take_snapshot(self.storage, _meta(last), _STATE)
        transfer = self.snapshots.open_transfer()
        assert transfer is not None, "a committed snapshot is not offered"
        assert transfer.index == last.last_index, "another snapshot than the newest is offered"
        return transfer

    def receive(self, pieces: list[bytes]) -> IncomingSnapshot:
        incoming = self.snapshots.receive()
        for piece in pieces:
            assert incoming.info is None, "an incomplete snapshot has an info"
            incoming.add(piece)
        return incoming


def _pieces(transfer: SnapshotTransfer) -> list[bytes]:
    return [transfer.read(at, _PIECE_BYTES) for at in range(0, transfer.size_bytes, _PIECE_BYTES)]


def check_keeps_its_vote(backend: BackendUnderTest, _peer: BackendUnderTest) -> None:
    """Find the hard state again, also one without batches, and after the log was pruned."""
    with closing(_Member(backend, _BATCHES[:1])) as member:
        member.expect(0, _BATCHES[:1])
        vote = HardState(term=5, vote=b"n3", commit=1)
        member.append([], vote)
        member.expect(0, _BATCHES[:1], vote)
        for batch in _BATCHES[1:]:
            member.append([batch])
            _take_snapshot(member.storage, _meta(batch), _STATE)
        with _refused(LogOrderError):
            member.append([make_batch(9, term=6)], HardState(term=6, vote=b"n1", commit=1))
        member.expect(6, [], vote)


def check_truncates(backend: BackendUnderTest, _peer: BackendUnderTest) -> None:
    """Remove entries durably, and replace them by those of another leader, of a lower term."""
    with closing(_Member(backend, _BATCHES)) as member:
        member.log.truncate_after(4)
        member.append([make_batch(5, term=2)])
        member.expect(0, [*_BATCHES[:2], make_batch(5, term=2)])
        member.log.truncate_after(1)
        member.expect(0, _BATCHES[:1])


def check_reads_within_bounds(backend: BackendUnderTest, _peer: BackendUnderTest) -> None:
    """End a read with the batch that holds `last_index`, or that reaches `bytes_max`."""
    with closing(_Member(backend, _BATCHES)) as member:
        assert list(member.log.read(1, last_index=3)) == _BATCHES[:2], "last_index is not kept"
        for bytes_max, end in ((1, 2), (len(_BATCHES[1].payload) + 1, 3), (1000, 4)):
            found = list(member.log.read(3, bytes_max=bytes_max))
            assert found == _BATCHES[1:end], "bytes_max is not kept"


def check_announces_what_it_prunes(backend: BackendUnderTest, _peer: BackendUnderTest) -> None:
    """Keep the entries from `removes_before` on, which a leader still sends."""
    with closing(_Member(backend, [])) as member:
        snapshots = member.storage.snapshots
        for batch in _BATCHES:
            member.append([batch])
            _begin(member.storage, _meta(batch), _STATE).finish()
            snapshots.commit(batch.timestamp_ms)
            snapshots.archive()
            kept = max(member.snapshots.removes_before, member.log.first_index)
            assert kept <= batch.last_index + 1, "removes_before lies beyond the snapshot"
            snapshots.prune()
            assert member.log.first_index <= kept, "prune goes beyond removes_before"


def check_open_snapshots_stay_readable(backend: BackendUnderTest, _peer: BackendUnderTest) -> None:
    """Read a snapshot after newer ones have replaced it, and resume its transfer at any byte."""
    with closing(_Member(backend, _BATCHES)) as member, closing(member.offer(_BATCHES[0])) as old:
        sent, source = b"".join(_pieces(old)), member.storage.snapshots.open_current()
        assert len(sent) == old.size_bytes, "a transfer has another size than size_bytes"
        assert source is not None, "there is no snapshot"
        with closing(source):
            for batch in _BATCHES[1:]:
                with closing(member.offer(batch)) as new:
                    assert new.transfer_id != old.transfer_id, "two snapshots have one id"
            assert list(source.chunks()) == [(_SECTION, _STATE)], "an open snapshot has changed"
        assert old.read(7, len(sent)) == sent[7:], "an open transfer has changed"


def check_installs_snapshots(backend: BackendUnderTest, peer: BackendUnderTest) -> None:
    """Install a snapshot inside the log, one that conflicts with it, and one beyond its end."""
    own = [make_batch(index) for index in range(5, 8)]
    batches = [*_BATCHES, make_batch(7, count=5, term=3)]
    with closing(_Member(peer, batches)) as leader, closing(_Member(backend, [])) as member:
        member.append([*_BATCHES[:2], *own])
        transfers = []
        for last, following in ((batches[1], own), (batches[3], []), (batches[4], [])):
            with closing(leader.offer(last)) as transfer:
                transfers.append(pieces := _pieces(transfer))
            member.receive(pieces[:-1]).abandon()
            incoming = member.receive(pieces)
            assert incoming.info is not None, "a complete snapshot has no info"
            assert member.storage.snapshots.current != _meta(last), "is current before `install`"
            member.snapshots.install(incoming)
            # A node may be killed before its `reset`. Only entries that agree may be left.
            member.restart()
            assert member.storage.snapshots.current == _meta(last), "an installed snapshot is lost"
            assert _chunks(member.storage) == [(_SECTION, _STATE)], "an installed snapshot differs"
            left = list(member.log.read(last.last_index + 1))
            assert left in ([], following), "entries that conflict with the snapshot are left"
            member.log.reset(last.last_index, last.term)
            member.expect(last.last_index, [])
            member.append(following)
            member.expect(last.last_index, following)
        with _refused(LogOrderError):
            member.snapshots.install(member.receive(transfers[0]))


CLUSTER_BACKEND_CHECKS: Final = (
    check_keeps_its_vote,
    check_truncates,
    check_reads_within_bounds,
    check_announces_what_it_prunes,
    check_open_snapshots_stay_readable,
    check_installs_snapshots,
)
