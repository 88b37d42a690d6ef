"""Making a corrupt directory usable again, after showing what will be lost.

Three things can be discarded: the tail of the newest segment from the first damaged byte on,
snapshots that are damaged while older ones, or none, and the log lead to the same state, and
damaged segments that an intact snapshot covers, with all older ones. Everything else is refused
with its remedy: a hole in the log after the snapshot, a lost keyring or manifest.

A plan is tried before it is made: the directory as it would be afterwards is examined, and only
what would then be clean or torn is offered. The steps, each on the disk before the next:

1. every file that steps 2 to 6 change or remove is copied to `<path>.repair-<time>`, or to
   `<path>/.repair-<time>` if the parent directory is not writable;
2. what stays of the newest segment is written under a staging name;
3. a segment with the name of a clean stop gets that of an active one, since its end is cut;
4. the staged file takes its place;
5. the manifest is replaced;
6. snapshots that it does not name any more are removed;
7. history is moved to the copies, the oldest segment first.

A crash before 4 leaves a directory as corrupt as it was, after it one that is repaired a little
more with each step; in each case the same work can be done again.

A log entry is *committed* once no change of the leader can undo it; without a cluster, every synced
entry is.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_storage._names import MANIFEST_NAME, SNAPSHOTS_NAME, WAL_NAME
from vaylix_storage._vfs import create_file_durably, is_writable, replace_file_durably
from vaylix_storage.directory._archive import sealed_segments
from vaylix_storage.directory._staging import copy_file, move_file, sibling
from vaylix_storage.directory._vacancy import REPAIR_PREFIX
from vaylix_storage.errors import RESTORE_REMEDY, CorruptionError, FileSystemError, file_errors
from vaylix_storage.format._segment_format import HEADER_BYTES
from vaylix_storage.log._catalog import STAGING_NAME, NameKind, active_name, parse_segment_name
from vaylix_storage.offline._examination import Examination, Problem
from vaylix_storage.offline._read_only import PlannedVfs, ReadOnlyVfs
from vaylix_storage.offline._segments import SegmentScanner, read_segments
from vaylix_storage.offline._times import time_text
from vaylix_storage.offline.progress import Progress, no_progress
from vaylix_storage.offline.verify import State, Verification, changing, examine
from vaylix_storage.snapshot._manifest import Manifest, encode_manifest

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.keys._key_providers import KeyProvider


_PLAN_NAME: Final = "repair.txt"
_REPLACE_REMEDY: Final = (
    "restore the directory from a backup, or let this node fetch the data from its peers"
)


class LostTail(msgspec.Struct, frozen=True, kw_only=True):
    """The damaged end of the newest log file, which the repair cuts off.

    Entries from `first_index` on are lost. `last_index` is the last of them if the file's name
    states it, as after a clean stop, and otherwise None. `commit_index` is the last entry that is
    committed according to the remaining log.
    """

    path: Path
    offset: int
    bytes: int
    first_index: int
    last_index: int | None
    commit_index: int | None
    # The path of the segment after the cut.
    new_path: Path

    def __str__(self) -> str:
        if self.last_index is None:
            what = f"all entries after {self.first_index - 1}, if there were any"
        elif self.last_index < self.first_index:
            what = "no entry that is known"
        else:
            what = f"entries {self.first_index} to {self.last_index}, and what followed, if any did"
        return (
            f"{self.path}: cut {self.bytes} bytes from byte {self.offset} on; this loses {what}; "
            f"committed according to the remaining log: {self.commit_index}"
        )


class DroppedSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A damaged snapshot that the repair removes. The remaining files yield the same data."""

    path: Path
    index: int

    def __str__(self) -> str:
        return (
            f"{self.path}: forget this snapshot of entry {self.index}; no data are lost, but a "
            "point in time that needs it is"
        )


class LostHistory(msgspec.Struct, frozen=True, kw_only=True):
    """Old segments that the repair moves out of the log: a damaged one, and all before it.

    No current data are lost, since an intact snapshot holds the effects of their entries. But a
    point-in-time restore can no longer reach the entries from `first_index` to `restorable_index` -
    1. The earliest restorable point is then the snapshot of entry `restorable_index`, whose Unix
    time is `restorable_ms`.
    """

    paths: tuple[Path, ...]
    first_index: int
    restorable_index: int
    restorable_ms: int

    def __str__(self) -> str:
        return (
            f"{self.paths[-1]}: set this segment and {len(self.paths) - 1} older ones aside; no "
            f"data are lost, but point-in-time recovery to entries {self.first_index} to "
            f"{self.restorable_index - 1} is; the recovery window then begins with entry "
            f"{self.restorable_index}, at {time_text(self.restorable_ms)}"
        )


class RepairPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What a repair would discard.

    `result` is the verification that the directory would have after the repair.

    `copies` is the directory that gets the original of each file that the repair changes or
    removes.
    """

    path: Path
    problems: tuple[Problem, ...]
    tail: LostTail | None
    snapshots: tuple[DroppedSnapshot, ...]
    copies: Path
    result: Verification
    history: LostHistory | None

    def lines(self) -> list[str]:
        """Return the plan as lines of text for the operator."""
        steps = [str(loss) for loss in (self.tail, self.history) if loss is not None]
        steps += [str(snapshot) for snapshot in self.snapshots]
        return [*steps, f"{self.copies}: gets a copy of every file as it is now"]


class RepairResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a repair. `plan` is None if there was nothing to repair.

    `is_done` is false then, and also if the `confirm` callback of `repair_directory` has declined
    the plan. `verification` describes the directory as the call has left it.
    """

    plan: RepairPlan | None
    is_done: bool
    verification: Verification

    def as_json(self) -> bytes:
        """Return the result encoded as JSON."""
        return msgspec.json.encode(self, enc_hook=str)


def repair_directory(
    path: Path,
    *,
    vfs: Vfs,
    provider: KeyProvider,
    confirm: Callable[[RepairPlan], bool],
    now_ms: int,
    progress: Progress = no_progress,
) -> RepairResult:
    """Repair a corrupt data directory, if that is possible.

    `confirm` is called with the `RepairPlan`, and nothing is changed unless it returns True.

    Raises CorruptionError with a remedy for what cannot be repaired, and what `verify_directory`
    raises; then nothing was changed. After a crash repeat the call to complete the repair.
    """
    remedy = "fix the cause, then repair it again; copies of what was changed are kept"
    with file_errors("cannot be repaired", path, remedy=remedy), changing(path, vfs):
        repair = _Repair(path, vfs, provider, progress)
        plan = repair.plan(_folder_of_copies(path, now_ms, vfs))
        if plan is None or not confirm(plan):
            return RepairResult(plan=plan, is_done=False, verification=repair.found)
        repair.carry_out(plan)
        return RepairResult(plan=plan, is_done=True, verification=repair.check())


def _folder_of_copies(path: Path, now_ms: int, vfs: Vfs) -> Path:
    """Prefer the parent of the directory, where the copies may take no space from the data."""
    name, resolved = f"{REPAIR_PREFIX}{now_ms}", vfs.resolve(path)
    return sibling(path, name, vfs) if is_writable(vfs, resolved.parent) else resolved / name


class _Repair:
    """One repair of a directory that is locked. Raises OSError, too."""

    def __init__(self, path: Path, vfs: Vfs, provider: KeyProvider, progress: Progress) -> None:
        self._path = path
        self._vfs = vfs
        self._provider = provider
        self._progress = progress
        self._manifest_path = path / MANIFEST_NAME
        self._manifest_content: bytes | None = None
        self.found = examine(path, ReadOnlyVfs(vfs), provider, progress)

    def plan(self, copies: Path) -> RepairPlan | None:
        """Return what to do, None for nothing; raise if nothing helps."""
        if self.found.state is not State.CORRUPT:
            return None
        examination = Examination(self._path, ReadOnlyVfs(self._vfs), self._provider)
        examination.load_metadata()
        snapshots = self._bad_snapshots()
        if examination.keyring is None or examination.manifest is None:
            raise self._refusal(self.found.problems[0])
        if snapshots:
            indexes = {snapshot.index for snapshot in snapshots}
            kept = [
                entry for entry in examination.manifest.snapshots if entry.meta.index not in indexes
            ]
            manifest = Manifest(examination.manifest.timeline, tuple(kept))
            self._manifest_content = encode_manifest(manifest, examination.keyring)
        tail = self._find_tail(examination)
        history = self._find_history()
        result = self._result_of(tail, snapshots, history)
        if result.state is State.CORRUPT:
            # Files that the repair removes are no damage of their own.
            causes = [problem for problem in self.found.problems if problem in result.problems]
            raise self._refusal((causes or self.found.problems)[0])
        return RepairPlan(
            path=self._path,
            problems=self.found.problems,
            tail=tail,
            snapshots=snapshots,
            copies=copies,
            result=result,
            history=history,
        )

    def _bad_snapshots(self) -> tuple[DroppedSnapshot, ...]:
        return tuple(
            DroppedSnapshot(path=Path(facts.path), index=facts.index)
            for facts in self.found.report.snapshots
            if not facts.is_whole
        )

    def _find_history(self) -> LostHistory | None:
        """Return the sealed segments up to the last damage, if an intact snapshot covers them."""
        report = self.found.report
        if not report.segments:
            return None
        files = sealed_segments(self._path / WAL_NAME, self._vfs)
        # The report begins after a damaged header or a missing file.
        end = report.segments[0].first_index - 1
        damaged = {each.path for each in self.found.problems if (each.offset or 0) >= HEADER_BYTES}
        end = max([end, *(last for _, last, path in files if path in damaged)])
        paths = tuple(path for _, last, path in files if last <= end)
        base = next(
            (each for each in report.snapshots if each.is_whole and each.index >= end), None
        )
        if not paths or base is None:
            return None
        return LostHistory(
            paths=paths,
            first_index=files[0][0],
            restorable_index=base.index,
            restorable_ms=base.timestamp_ms,
        )

    def _find_tail(self, examination: Examination) -> LostTail | None:
        """Return what is to be cut of the newest segment, if its end is damaged."""
        assert examination.keyring is not None
        wal = self._path / WAL_NAME
        if examination.identity is None or not self._vfs.exists(wal):
            return None
        segments = read_segments(
            wal,
            vfs=self._vfs,
            keyring=examination.keyring,
            timeline=bytes.fromhex(examination.identity.timeline),
        )
        if not segments.chain:
            return None
        info = segments.chain[-1]
        scanner = SegmentScanner(info, None)
        try:
            for _ in scanner.frames(self._vfs):
                pass
        except CorruptionError:
            parsed = parse_segment_name(info.path.name)
            assert parsed is not None
            if not scanner.is_begun or parsed[1] is NameKind.SEALED:
                return None
        else:
            return None
        assert scanner.hard_state is not None
        new_path = info.path if scanner.is_closed else wal / active_name(info.first_index)
        return LostTail(
            path=info.path,
            offset=scanner.good_end.offset,
            bytes=max(scanner.file_bytes - scanner.good_end.offset, 0),
            first_index=scanner.next_index,
            last_index=_last_index_in(info.path),
            commit_index=scanner.hard_state.commit,
            new_path=new_path,
        )

    def _result_of(
        self,
        tail: LostTail | None,
        snapshots: tuple[DroppedSnapshot, ...],
        history: LostHistory | None,
    ) -> Verification:
        """Examine the directory as it would be."""
        removed = {snapshot.path for snapshot in snapshots}
        removed.update(() if history is None else history.paths)
        cut = {}
        if tail is not None:
            removed.add(tail.path)
            cut[tail.new_path] = (tail.path, tail.offset)
        put = {}
        if self._manifest_content is not None:
            put[self._manifest_path] = self._manifest_content
        planned = PlannedVfs(self._vfs, removed=frozenset(removed), cut=cut, put=put)
        return examine(self._path, planned, self._provider, self._progress)

    def _refusal(self, problem: Problem) -> CorruptionError:
        return CorruptionError(
            f"this cannot be repaired without losing the data after it: {problem.reason}",
            path=problem.path,
            offset=problem.offset,
            remedy=_REPLACE_REMEDY if problem.remedy == RESTORE_REMEDY else problem.remedy,
        )

    # Carrying it out

    def carry_out(self, plan: RepairPlan) -> None:
        """Do what the plan says."""
        self._copy(plan)
        if plan.tail is not None:
            self._cut(plan.tail)
        if self._manifest_content is not None:
            replace_file_durably(self._vfs, self._manifest_path, self._manifest_content)
        for snapshot in plan.snapshots:
            if self._vfs.exists(snapshot.path):
                self._vfs.unlink(snapshot.path)
        if plan.snapshots:
            self._vfs.sync_directory(self._path / SNAPSHOTS_NAME)
        for path in () if plan.history is None else plan.history.paths:
            move_file(path, plan.copies / WAL_NAME, self._vfs)

    def _copy(self, plan: RepairPlan) -> None:
        """Keep every file that will be changed or removed, and the plan."""
        vfs = self._vfs
        if vfs.exists(plan.copies):
            raise FileSystemError("this name is taken", path=plan.copies, remedy="move it away")
        paths = [snapshot.path for snapshot in plan.snapshots if vfs.exists(snapshot.path)]
        if plan.tail is not None:
            paths.append(plan.tail.path)
        if self._manifest_content is not None:
            paths.append(self._manifest_path)
        for path in paths:
            target = plan.copies / path.relative_to(self._path)
            vfs.make_directory(target.parent)
            copy_file(path, target, vfs)
            vfs.sync_directory(target.parent)
        vfs.make_directory(plan.copies)
        text = "\n".join((*map(str, plan.problems), *plan.lines(), ""))
        create_file_durably(vfs, plan.copies / _PLAN_NAME, text.encode())

    def _cut(self, tail: LostTail) -> None:
        """Put the first bytes of the newest segment in its place."""
        vfs, wal = self._vfs, self._path / WAL_NAME
        staging = wal / STAGING_NAME
        if vfs.exists(staging):
            vfs.unlink(staging)
        copy_file(tail.path, staging, vfs, bytes_max=tail.offset)
        if tail.new_path != tail.path:
            vfs.rename(tail.path, tail.new_path)
            vfs.sync_directory(wal)
        vfs.rename(staging, tail.new_path)
        vfs.sync_directory(wal)

    def check(self) -> Verification:
        """Examine what has become of it."""
        verification = examine(self._path, ReadOnlyVfs(self._vfs), self._provider, self._progress)
        if verification.state is State.CORRUPT:
            problem = verification.problems[0]
            raise CorruptionError(
                f"it is still damaged after the repair: {problem.reason}",
                path=problem.path,
                offset=problem.offset,
                remedy="check the disk and the memory of this machine",
            )
        return verification


def _last_index_in(path: Path) -> int | None:
    """Return the last entry that the name of a segment gives: that of a clean stop has one."""
    first, _, last = path.stem.removeprefix("closed-").partition("-")
    return int(last) if first.isdigit() and last else None
