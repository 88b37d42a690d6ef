"""Checking a data directory: every byte is read, nothing is changed, all that is wrong is found.

The verdict on the log is that of `recover`, which a start uses, too: what this calls clean or torn
opens, and what this calls corrupt does not, or holds something that a later need would miss, such
as history or an older snapshot. When `recover` refuses, every segment is read independently to find
the rest.

The directory is locked against writers meanwhile, without creating anything. With `live` it is not:
then another process may use it. So what is examined is the directory as it was at one moment
(`_consistent_view`), and damage is reported only if it is still there at another.
"""

from __future__ import annotations

from contextlib import ExitStack, closing, contextmanager, suppress
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_storage._names import IDENTITY_NAME, SNAPSHOTS_NAME, WAL_NAME
from vaylix_storage._vfs import file_size
from vaylix_storage.directory._directory import lock_directory, older_format_names
from vaylix_storage.directory._staging import migrate_command, refuse_unfinished
from vaylix_storage.errors import (
    CorruptionError,
    DirectoryLockedError,
    FileSystemError,
    ForeignFormatError,
    MigrationRequiredError,
    file_errors,
)
from vaylix_storage.log._catalog import parse_segment_name
from vaylix_storage.offline._consistent_view import ConsistentViewVfs
from vaylix_storage.offline._examination import Examination, LeftOut, Problem
from vaylix_storage.offline._read_only import MeteredVfs, ReadOnlyVfs
from vaylix_storage.offline.progress import Progress, no_progress
from vaylix_storage.offline.report import StorageReport

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_storage._vfs import Lock, Vfs
    from vaylix_storage.keys._key_providers import KeyProvider


LIVE_REMEDY: Final = "stop or close what uses it; or read it while in use, with --live"
_ATTEMPTS_MAX: Final = 5
_LIVE_NOTE: Final = (
    "the directory is in use: what was written after this began was not read, and an unfinished "
    "write at the end of the log is no damage; stop the server for a final verdict"
)


class State(Enum):
    """The overall result of a verification.

    CORRUPT means that `Verification.problems` lists damage. CLEAN means that the directory is
    neither corrupt nor torn.
    """

    CLEAN = "clean"
    # A crash has left bytes at the end that were never wholly written; a start leaves them out.
    TORN = "torn"
    CORRUPT = "corrupt"


class Verification(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `verify_directory`.

    `problems` lists the damage; if there is any, `state` is CORRUPT. `notes` are remarks that mean
    no damage. `report` describes the snapshots and log files as far as they could be read. `ending`
    says how the log ends: the value of a `RecoveryOutcome`, such as "clean end", or None if the log
    could not be recovered.
    """

    path: Path
    state: State
    problems: tuple[Problem, ...]
    left_out: LeftOut | None
    notes: tuple[str, ...]
    report: StorageReport
    ending: str | None
    cluster_id: str | None
    node_id: str | None
    timeline: str | None
    commit_index: int | None

    def as_json(self) -> bytes:
        """Return the result encoded as JSON. Its field `values` holds `StorageReport.values()`."""
        content = msgspec.to_builtins(self, enc_hook=str)
        return msgspec.json.encode({**content, "values": self.report.values()})


def verify_directory(
    path: Path,
    *,
    vfs: Vfs,
    provider: KeyProvider,
    live: bool = False,
    progress: Progress = no_progress,
) -> Verification:
    """Read and check `node.json`, `keyring.bin`, the snapshots and the log of a data directory.

    Damage is reported in the result. The call raises only if no verdict is possible:
    FileSystemError for a path that is missing or cannot be read, DirectoryLockedError for a
    directory in use unless `live`, MigrationRequiredError and ForeignFormatError for other formats,
    KeyringError for a wrong key.

    The call changes and creates nothing. It does not check other files, such as dumps. With `live`,
    a server may use the directory meanwhile, and an unfinished write at the end of the log counts
    as clean.
    """
    with reading(path, vfs, LIVE_REMEDY, live=live) as read_only:
        if not live:
            return examine(path, read_only, provider, progress)
        return _examine_live(path, read_only, provider, progress)


def check_is_directory(path: Path, vfs: Vfs) -> None:
    """Raise unless a path is a data directory of this format that was finished; OSError."""
    if not vfs.is_directory(path):
        raise FileSystemError(
            "there is no such directory", path=path, remedy="check the path for a mistyped name"
        )
    refuse_unfinished(path, vfs)
    try:
        is_older = bool(older_format_names(path, vfs))
    except CorruptionError:
        # node.json is missing, but the rest is of this format: damage, which the caller reports.
        return
    if is_older:
        raise MigrationRequiredError(
            "the directory belongs to storage format 3 or older",
            path=path,
            remedy=f"convert it with `{migrate_command(path)}`; the original is kept",
        )
    if not vfs.exists(path / IDENTITY_NAME):
        raise ForeignFormatError(
            "this is no data directory of Vaylix: there is no node.json",
            path=path,
            remedy="check the path for a mistyped name",
        )


@contextmanager
def reading(path: Path, vfs: Vfs, remedy: str, *, live: bool = False) -> Iterator[ReadOnlyVfs]:
    """Lock a data directory against writers, unless `live`; yield a view that changes nothing.

    Raises what `check_is_directory` raises, and DirectoryLockedError with `remedy`. An OSError,
    also of the block, becomes FileSystemError.
    """
    read_only = ReadOnlyVfs(vfs)
    with file_errors("cannot be read", path), ExitStack() as held:
        check_is_directory(path, read_only)
        if not live:
            held.callback(_lock_shared(path, read_only, remedy).release)
        yield read_only


@contextmanager
def changing(path: Path, vfs: Vfs) -> Iterator[None]:
    """Lock a data directory against all others.

    Raises what `check_is_directory` raises, and DirectoryLockedError.
    """
    check_is_directory(path, vfs)
    lock = lock_directory(path / "LOCK", vfs)
    try:
        yield
    finally:
        lock.release()


def _lock_shared(path: Path, vfs: Vfs, remedy: str) -> Lock:
    try:
        return vfs.lock_shared(path / "LOCK")
    except BlockingIOError as error:
        raise DirectoryLockedError(
            "another process, or this one, has this data directory open",
            path=path,
            remedy=remedy,
        ) from error


def examine(
    path: Path, vfs: Vfs, provider: KeyProvider, progress: Progress = no_progress
) -> Verification:
    """Check a directory that does not change meanwhile. Raises OSError, as well."""
    metered = MeteredVfs(vfs, progress, "verifying", bytes_to_read(path, vfs))
    examination = Examination(path, metered, provider)
    examination.run()
    metered.finish()
    problems = tuple(examination.problems)
    if problems:
        state = State.CORRUPT
    else:
        state = State.CLEAN if examination.left_out is None else State.TORN
    identity = examination.identity
    return Verification(
        path=path,
        state=state,
        problems=problems,
        left_out=examination.left_out,
        notes=tuple(examination.notes),
        report=examination.report(),
        ending=None if examination.ending is None else examination.ending.value,
        cluster_id=None if identity is None else identity.cluster_id,
        node_id=None if identity is None else identity.node_id,
        timeline=None if identity is None else identity.timeline,
        commit_index=examination.commit_index,
    )


def _examine_live(path: Path, vfs: Vfs, provider: KeyProvider, progress: Progress) -> Verification:
    """Verify again; damage is reported once it is seen twice at the same location."""
    seen: set[tuple[Path, int | None]] = set()
    attempt = 0
    while True:
        attempt += 1
        with closing(ConsistentViewVfs(path, vfs)) as moment:
            found = examine(path, moment, provider, progress)
        locations = {_location(problem) for problem in found.problems}
        if not locations or locations & seen or attempt == _ATTEMPTS_MAX:
            break
        seen = locations
    if found.state is State.TORN:
        found = msgspec.structs.replace(found, state=State.CLEAN, left_out=None)
    return msgspec.structs.replace(found, notes=(*found.notes, _LIVE_NOTE))


def _location(problem: Problem) -> tuple[Path, int | None]:
    """Return where a problem is, also if its segment gets another name."""
    parsed = parse_segment_name(problem.path.name)
    path = problem.path if parsed is None else problem.path.with_name(str(parsed[0]))
    return path, problem.offset


def bytes_to_read(path: Path, vfs: Vfs) -> int:
    """Return the size of all segments and snapshots; OSError."""
    total = 0
    for directory in (path / WAL_NAME, path / SNAPSHOTS_NAME):
        if not vfs.exists(directory):
            continue
        for name in vfs.list_directory(directory):
            with suppress(FileNotFoundError):
                total += file_size(vfs, directory / name)
    return total
