"""The options of a log, and the report of its start.

The *storage keys* are the keys that encrypt the log and the snapshots.
"""

from __future__ import annotations

from enum import Enum
from pathlib import Path
from typing import Final

import msgspec

from vaylix_storage.log._recovery import LogBase, RecoveredLog, RecoveryOutcome

__all__ = ["LogBase", "LogOptions", "RecoveryReport", "SyncPolicy", "report_of"]

SEGMENT_BYTES_MAX_DEFAULT: Final = 64 * 1024 * 1024


class SyncPolicy(Enum):
    """The effect of `Log.sync`. A changed Raft term or vote is synced under every policy.

    BUFFERED and FLUSH are the same: appended entries are written but not synced, so they survive
    the end of the process but not a power cut. The two names are those of Vaylix 0.9. SYNC puts the
    entries on the disk.
    """

    BUFFERED = "buffered"
    FLUSH = "flush"
    SYNC = "sync"


class LogOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of a log.

    The log begins a new segment once the present one has `segment_bytes_max`; 0 means never.

    `must_exist` says that the log has been begun before, so that finding none is corruption and not
    a fresh start. `base` is the current snapshot: the log must hold all entries after the
    snapshot's last one, and may lack earlier ones. `keeps_history` forbids removing the segments
    that `base` covers when the disk is full: followers may need them. `releases_history` makes two
    exceptions: `Log.open` may remove them, and so may an append after `Log.release_history`. With
    `skips_history`, `Log.open` neither checks nor needs the segments that the base covers.

    `timeline` is the 16-byte id that all files of this log carry; see `DataDirectory.timeline`.
    """

    timeline: bytes
    must_exist: bool = False
    sync_policy: SyncPolicy = SyncPolicy.SYNC
    segment_bytes_max: int = SEGMENT_BYTES_MAX_DEFAULT
    base: LogBase | None = None
    keeps_history: bool = False
    releases_history: bool = False
    skips_history: bool = False


class RecoveryReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `Log.open`.

    - `left_out_bytes`, `left_out_offset`, `left_out_path`: the incomplete write that a crash has
      left at the end of the log, if `outcome` is TORN_TAIL.
    - `recopied_frames`: how many appends were whole but not known to be synced, and have been
      written again.
    - `was_reset`: a snapshot from another node or a restore has replaced all entries.
    - `key_id`: the storage key that encrypts new log files.
    - `batch_count`: the number of batches found in the log, without those in history that
      `LogOptions.skips_history` left unread.
    - `unreachable`: files of history that a damaged header or a missing file separates from the
      log. They stay where they are.
    """

    outcome: RecoveryOutcome
    segment_count: int
    batch_count: int
    entry_count: int
    recopied_frames: int
    key_id: bytes
    was_reset: bool = False
    left_out_bytes: int = 0
    left_out_path: Path | None = None
    left_out_offset: int | None = None
    unreachable: tuple[Path, ...] = ()


def report_of(recovered: RecoveredLog, key_id: bytes) -> RecoveryReport:
    """Report what was found, before anything is changed."""
    report = RecoveryReport(
        outcome=recovered.outcome,
        segment_count=len(recovered.segments),
        batch_count=recovered.batch_count,
        entry_count=recovered.entry_count,
        recopied_frames=0,
        key_id=key_id,
        was_reset=recovered.is_reset,
        unreachable=recovered.unreachable,
    )
    newest, end = recovered.newest, recovered.whole_end
    if recovered.outcome is not RecoveryOutcome.TORN_TAIL or newest is None or end is None:
        return report
    return msgspec.structs.replace(
        report,
        left_out_bytes=recovered.left_out_bytes,
        left_out_path=newest.path,
        left_out_offset=end.offset,
    )
