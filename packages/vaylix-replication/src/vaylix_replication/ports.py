"""The interfaces through which the core reads the log and the snapshots.

The *core* is the Raft algorithm, `RaftNode`. It never writes through these interfaces: a `Ready`
contains everything that must be written. Calls come from the thread that drives the node, and only
for what is durable.
"""

from collections.abc import Sequence
from typing import Annotated, Protocol

import msgspec

from vaylix_replication._batch import Batch, Number
from vaylix_replication._batch_rules import Buffer
from vaylix_replication._configuration import Configuration


class HardState(msgspec.Struct, frozen=True):
    """What a node must keep on disk: its term, its vote in that term, and its commit index.

    Term and vote must be durable before a message that relies on them is sent. The commit index on
    disk may be stale; the leader sends it again.
    """

    term: int = 0
    vote: str | None = None
    commit: int = 0


class SnapshotMeta(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Describes a snapshot: the applied state at `index`, with the membership at that index.

    `checksum` and `time_ms` are those of the batch that ends at `index`. `snapshot_id`, such as a
    digest, distinguishes two files for the same index, because an interrupted transfer can resume
    only with the same file. `size_bytes` is the length of that file. `semantics_version` is the
    version, at `index`, of the application's rules for applying entries.
    """

    index: Number = 0
    term: Number = 0
    checksum: Number = 0
    time_ms: Number = 0
    configuration: Configuration = Configuration()
    semantics_version: Number = 1
    snapshot_id: Annotated[bytes, msgspec.Meta(max_length=64)] = b""
    size_bytes: Number = 0


class LogReader(Protocol):
    """The durable log, as it stands on disk."""

    @property
    def last_index(self) -> int:
        """Index of the newest entry; that of the snapshot when the log is empty."""

    def read(self, index: int, bytes_max: int) -> Sequence[Batch]:
        """Return batches in order, from the one that holds `index` on.

        Always return that first batch, whatever its size. Add further ones as long as all payloads
        together stay within `bytes_max`. The caller asks only for what was neither compacted nor
        truncated.
        """


class SnapshotReader(Protocol):
    """The snapshots that can be sent to peers."""

    def latest(self) -> SnapshotMeta | None:
        """Return the newest complete snapshot, None while there is none at all.

        After a call of `RaftNode.compact(index)`, this must return a snapshot as of `index` or of a
        later entry.
        """

    def read(self, meta: SnapshotMeta, offset_bytes: int, bytes_max: int) -> Buffer | None:
        """Return up to `bytes_max` bytes of the file of the snapshot `meta`, from `offset_bytes`.

        Return None if that snapshot no longer exists.
        """
