"""From format 3 to the current one: built beside, verified, then swapped.

    <path>             the old directory, only read, until
    <path>.migrating   the new one is whole, on the disk, and has been read back and compared;
    <path>.format3     then the old one gets this name, and stays,
    <path>             and the new one takes its place.

What an interruption leaves is one of these, and running it again finishes it:

| `<path>` | `.migrating` | `.format3` | what is next |
| --- | --- | --- | --- |
| old | none, unfinished or whole | none | begin anew: the old one may have changed since |
| missing | whole | old | give the new one its name |
| new | none | old | nothing |

No node starts in an unfinished directory, or where the data are missing beside the other two names
(`DataDirectory.open`). For a directory that cannot be renamed, see `_mounted`.
"""

from __future__ import annotations

import os
from contextlib import suppress
from enum import Enum
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from vaylix_storage._names import IDENTITY_NAME
from vaylix_storage._vfs import create_file_durably
from vaylix_storage.directory._builder import (
    KEYSPACE_SECTION,
    BuiltDirectory,
    NewHistory,
    Section,
    build_directory,
    keyspace_section,
    not_as_written,
    read_back,
)
from vaylix_storage.directory._directory import lock_directory, read_identity
from vaylix_storage.directory._staging import (
    MIGRATING_SUFFIX,
    ORIGINAL_SUFFIX,
    finish_building,
    hand_over,
    is_bare,
    is_leftover,
    is_unfinished,
    migrate_command,
    remove_built,
    sibling,
)
from vaylix_storage.directory._vacancy import has_outside_wal, is_empty
from vaylix_storage.errors import (
    CorruptionError,
    FileSystemError,
    ForeignFormatError,
    StorageError,
    file_errors,
)
from vaylix_storage.format._snapshot_format import SnapshotMeta
from vaylix_storage.format3._comparing import holds, keyspace_of
from vaylix_storage.format3._copied_files import (
    Inventory,
    carried_bytes,
    carry_over,
    left_behind,
    take_inventory,
)
from vaylix_storage.format3._files import read_whole
from vaylix_storage.format3._mounted import is_migrated_within, move_down, move_up, remove_emptied
from vaylix_storage.format3._reading import Format3Contents, is_format3, read_directory
from vaylix_storage.keyspace._keyspace import Keyspace
from vaylix_storage.keyspace._keyspace_snapshot import KeyspaceLoader

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from vaylix_storage._vfs import Lock, Vfs
    from vaylix_storage.keys._key_providers import KeyProvider


_REPORT_NAME: Final = "migration.json"
# Bytes of a new directory beside its contents, and more: a segment of the log must be able to grow.
_SPARE_BYTES: Final = 16 * 1024 * 1024
_ENTRY_OVERHEAD_BYTES: Final = 64


class MigrationOutcome(Enum):
    """The result of a migration.

    MIGRATED means that this call has converted the directory.
    """

    MIGRATED = "migrated"
    # An earlier call had moved the old directory aside, and was interrupted before it put the new
    # one in its place. This call has done that.
    COMPLETED = "completed"
    # The directory is of the current format already, and nothing was changed.
    CURRENT = "current"


class MigrationReport(msgspec.Struct, frozen=True, kw_only=True):
    """The report of a migration; also kept in `migration.json` of the new directory.

    `carried_over` names the files that were copied unchanged to the new directory, and
    `left_behind` those that remain only in the old one. `warnings` describe oddities in the old
    directory, and files that could not be copied.

    `original` is the path at which the old directory is kept, and `last_sequence` the index of its
    last log entry.
    """

    outcome: MigrationOutcome
    path: str
    original: str | None = None
    last_sequence: int = 0
    key_count: int = 0
    user_count: int = 0
    role_count: int = 0
    carried_over: tuple[str, ...] = ()
    left_behind: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


_DECODE_REPORT: Final = msgspec.json.Decoder(MigrationReport).decode


class MigrationHooks(NamedTuple):
    """Callbacks of a migration.

    `warn` is called with each warning of the report as it arises. `progress` is called periodically
    with a phase, the bytes or keys that are done, and their total. `free_bytes` returns the free
    space of the file system that holds a path.
    """

    warn: Callable[[str], None] = lambda _text: None
    progress: Callable[[str, int, int], None] = lambda _phase, _done, _total: None
    free_bytes: Callable[[Path], int] | None = None


def migrate(
    path: Path,
    *,
    vfs: Vfs,
    provider_factory: Callable[[Path], KeyProvider],
    sections: Callable[[Format3Contents], Iterable[Section]],
    now_ms: int,
    random_bytes: Callable[[int], bytes] = os.urandom,
    hooks: MigrationHooks | None = None,
    apply_late: bool | None = None,
) -> MigrationReport:
    """Convert a directory of Vaylix 0.9 and keep the original, or resume such a conversion.

    The old server must have been stopped; a running one is noticed only if it changes its files.
    `provider_factory` gets the directory that is being built and returns the `KeyProvider` for it.
    `sections` gets the old directory's contents, and returns the sections that the first snapshot
    holds besides the keys, such as users and roles.

    `apply_late` says whether to apply the log entries that the snapshot should hold by their
    numbers, but that are dated after it. With None they are applied, unless that could increment a
    counter twice or undo a later write; the call then raises LogDamageError.

    A directory of the current format is reported and left alone. Raises subclasses of StorageError,
    among them DirectoryLockedError, ForeignFormatError for a path that is not a data directory, and
    FileSystemError when space is short or a path that the migration needs, such as
    `<path>.format3`, is occupied. After any error, and after an interruption, nothing is lost, and
    a second call does the rest.
    """
    with file_errors("cannot migrate", path, remedy="fix the cause, then start it again"):
        migration = _Migration(path, vfs, hooks or MigrationHooks(), apply_late=apply_late)
        state = migration.find_state()
        if state is _State.CURRENT:
            migration.confirm()
            return MigrationReport(outcome=MigrationOutcome.CURRENT, path=str(path))
        if state is _State.SWAPPING:
            return migration.complete()
        lock = migration.lock()
        try:
            return migration.run(provider_factory, sections, now_ms, random_bytes)
        finally:
            migration.unlock(lock)


class _State(Enum):
    OLD = "old"
    SWAPPING = "swapping"
    CURRENT = "current"


class _Migration:
    """One migration: the three names, and the callbacks."""

    def __init__(
        self, path: Path, vfs: Vfs, hooks: MigrationHooks, *, apply_late: bool | None
    ) -> None:
        self._apply_late = apply_late
        self._given_path = path
        # Beside what a link leads to, not beside the link.
        self._path = vfs.resolve(path)
        self._is_within = is_migrated_within(self._path, vfs)
        if self._is_within:
            self._new = self._path / MIGRATING_SUFFIX
            self._original = self._path / ORIGINAL_SUFFIX
        else:
            self._new = sibling(path, MIGRATING_SUFFIX, vfs)
            self._original = sibling(path, ORIGINAL_SUFFIX, vfs)
        # Where the old files are read.
        self._source = self._path
        self._vfs = vfs
        self._hooks = hooks
        self._warnings: list[str] = []
        self._lock_was_there = False

    def find_state(self) -> _State:
        """Classify the directory; raise when it cannot be migrated. Changes nothing."""
        vfs, path = self._vfs, self._path
        if is_unfinished(path, vfs):
            raise FileSystemError(
                "this directory was never finished: what built it was interrupted", path=path
            )
        if vfs.exists(path / IDENTITY_NAME):
            read_identity(path, vfs)
            return _State.CURRENT
        if self._is_within and (state := self._find_state_within()) is not None:
            return state
        if is_format3(path, vfs):
            self._check_names()
            return _State.OLD
        is_there = vfs.exists(path)
        if is_there and not is_empty(path, vfs):
            raise ForeignFormatError("this is no data directory of Vaylix", path=path)
        if self._is_whole(self._new):
            return _State.SWAPPING
        if vfs.exists(self._original):
            raise FileSystemError(
                f"there are no data here, but an original in {self._original}",
                path=path,
                remedy=f"rename it to {path} and start the migration again",
            )
        if is_there:
            raise ForeignFormatError("this is no data directory of Vaylix", path=path)
        raise FileSystemError(
            "there is no such directory", path=path, remedy="check the path for a mistyped name"
        )

    def _find_state_within(self) -> _State | None:
        """Return what an interrupted migration of a mount point has left, if there was one."""
        vfs = self._vfs
        if vfs.exists(self._new / IDENTITY_NAME) and not is_unfinished(self._new, vfs):
            return _State.SWAPPING
        if not vfs.exists(self._original):
            return None
        if self._has_moved() and is_format3(self._path, vfs):
            self._check_names()
        return _State.OLD

    def _has_moved(self) -> bool:
        """Return whether all old files of a mount point are in `.format3`."""
        vfs, original = self._vfs, self._original
        return (
            vfs.exists(original) and not is_unfinished(original, vfs) and not is_bare(original, vfs)
        )

    def _check_names(self) -> None:
        vfs = self._vfs
        taken = None
        if vfs.exists(self._original):
            taken = self._original
        elif vfs.exists(self._new) and not is_leftover(self._new, vfs, report_name=_REPORT_NAME):
            taken = self._new
        if taken is not None:
            raise FileSystemError(
                "the name that the migration needs is taken",
                path=taken,
                remedy="remove or rename it",
            )

    def _is_whole(self, path: Path) -> bool:
        vfs = self._vfs
        names = (IDENTITY_NAME, _REPORT_NAME)
        return not is_unfinished(path, vfs) and all(vfs.exists(path / name) for name in names)

    def lock(self) -> Lock:
        """Lock the old directory."""
        self._lock_was_there = self._vfs.exists(self._path / "LOCK")
        return lock_directory(self._path / "LOCK", self._vfs)

    def unlock(self, lock: Lock) -> None:
        """Release the lock, and leave the old directory as it was, wherever it is now."""
        with suppress(OSError):
            for path in (self._path, self._original):
                lock_path = path / "LOCK"
                is_old = not self._vfs.exists(path / IDENTITY_NAME)
                if is_old and not self._lock_was_there and self._vfs.exists(lock_path):
                    self._vfs.unlink(lock_path)
        lock.release()

    def note(self, text: str) -> None:
        """Report a warning, and keep it for the report."""
        self._warnings.append(text)
        self._hooks.warn(text)

    def run(
        self,
        provider_factory: Callable[[Path], KeyProvider],
        sections: Callable[[Format3Contents], Iterable[Section]],
        now_ms: int,
        random_bytes: Callable[[int], bytes],
    ) -> MigrationReport:
        """Read, build, verify, swap."""
        vfs = self._vfs
        if vfs.exists(self._new):
            remove_built(self._new, vfs)
        if self._is_within:
            if has_outside_wal(self._path, vfs) and not vfs.exists(self._original):
                # A refusal must come while the log is on its volume, where the old server needs it.
                self._check_space(read_directory(self._path, vfs=vfs, apply_late=self._apply_late))
            self._source = self._original
            if not self._has_moved():
                move_down(self._path, self._original, vfs)
        before = take_inventory(self._source, vfs)
        contents = read_directory(
            self._source,
            vfs=vfs,
            warn=self.note,
            progress=lambda done, total: self._hooks.progress("reading", done, total),
            apply_late=self._apply_late,
        )
        keyspace = keyspace_of(contents, self._source)
        extra = list(sections(contents))
        self._check_space(contents)
        meta = SnapshotMeta(
            contents.last_sequence, contents.last_term, contents.last_timestamp_ms, now_ms
        )
        try:
            provider = provider_factory(self._new)
            built = build_directory(
                self._new,
                NewHistory(meta, [self._counted(keyspace, len(contents.entries)), *extra]),
                vfs=vfs,
                provider=provider,
                random_bytes=random_bytes,
            )
            carried = carry_over(self._source, self._new, vfs, self.note, self._hooks.progress)
            self._verify(built, provider, contents)
            if take_inventory(self._source, vfs) != before:
                raise FileSystemError(
                    "the directory has changed while it was migrated",
                    path=self._path,
                    remedy="stop the server that uses it, and start the migration again",
                )
            report = self._report(contents, before, carried)
            self._finish(report)
        except (StorageError, OSError):
            # The space may be what was missing. If this fails, too, the next attempt does it.
            with suppress(StorageError, OSError):
                remove_built(self._new, vfs)
            raise
        self._swap()
        return report

    def _counted(self, keyspace: Keyspace, key_count: int) -> Section:
        name, chunks = keyspace_section(keyspace)

        def counted() -> Iterable[tuple[bytes, int]]:
            done = 0
            for plain, count in chunks:
                self._hooks.progress("writing", done, key_count)
                done += count
                yield plain, count

        return Section(name, counted())

    def _check_space(self, contents: Format3Contents) -> None:
        if self._hooks.free_bytes is None:
            return
        free = self._hooks.free_bytes(self._new.parent)
        needed = _SPARE_BYTES + carried_bytes(self._source, self._vfs)
        for key, entry in contents.entries.items():
            needed += len(key) + len(entry.value) + _ENTRY_OVERHEAD_BYTES
        if free < needed:
            raise FileSystemError(
                f"the migration needs up to {needed} bytes beside the directory, but only {free} "
                "are free",
                path=self._path.parent,
                remedy="free some space, or move the directory to a larger volume first",
            )

    def _verify(
        self, built: BuiltDirectory, provider: KeyProvider, contents: Format3Contents
    ) -> None:
        """Read everything back from the disk and compare it with what was read before."""
        keyspace = Keyspace()
        loader = KeyspaceLoader(keyspace)

        def on_chunk(name: str, plain: bytes) -> None:
            if name == KEYSPACE_SECTION:
                loader.add(plain)
            self._hooks.progress("verifying", loader.key_count, len(contents.entries))

        read_back(built, vfs=self._vfs, provider=provider, on_chunk=on_chunk)
        loader.finish()
        if not holds(keyspace, contents):
            raise not_as_written(built.snapshot.path)

    def _report(
        self, contents: Format3Contents, before: Inventory, carried: tuple[str, ...]
    ) -> MigrationReport:
        auth = contents.auth
        return MigrationReport(
            outcome=MigrationOutcome.MIGRATED,
            path=str(self._given_path),
            original=str(self._original),
            last_sequence=contents.last_sequence,
            key_count=len(contents.entries),
            user_count=0 if auth is None else len(auth.users),
            role_count=0 if auth is None else len(auth.roles),
            carried_over=carried,
            left_behind=left_behind(before),
            warnings=tuple(self._warnings),
        )

    def _finish(self, report: MigrationReport) -> None:
        content = msgspec.json.format(msgspec.json.encode(report)) + b"\n"
        create_file_durably(self._vfs, self._new / _REPORT_NAME, content)
        finish_building(self._new, self._vfs)

    def _swap(self) -> None:
        if self._is_within:
            self._install()
            remove_emptied(self._new, self._path, self._vfs)
            return
        vfs, parent = self._vfs, self._path.parent
        try:
            vfs.rename(self._path, self._original)
        except OSError as error:
            raise FileSystemError(
                f"the directory cannot be renamed ({error}); the new one is whole, in {self._new}",
                path=self._path,
                remedy="fix the cause, then start it again",
            ) from error
        try:
            vfs.sync_directory(parent)
        except OSError:
            # It is unknown whether the name is on the disk, so the other must not depend on it.
            with suppress(OSError):
                vfs.rename(self._original, self._path)
                vfs.sync_directory(parent)
            raise
        self._install()

    def _install(self) -> None:
        hand_over(self._new, self._original, self._vfs)
        if self._is_within:
            move_up(self._new, self._path, self._vfs)
            return
        self._vfs.rename(self._new, self._path)
        self._vfs.sync_directory(self._path.parent)

    def confirm(self) -> None:
        """Put the name of a directory on the disk, should a kill have come before that."""
        if self._is_within and self._vfs.exists(self._new):
            move_up(self._new, self._path, self._vfs)
            remove_emptied(self._new, self._path, self._vfs)
        elif self._vfs.exists(self._path / _REPORT_NAME):
            self._vfs.sync_directory(self._path.parent)

    def complete(self) -> MigrationReport:
        """Give the new directory its name, after the original has got its own."""
        vfs = self._vfs
        lock = lock_directory(self._new / "LOCK", vfs)
        try:
            is_here = vfs.exists(self._new / _REPORT_NAME)
            content = read_whole((self._new if is_here else self._path) / _REPORT_NAME, vfs)
            try:
                report = _DECODE_REPORT(content)
            except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                raise CorruptionError(
                    f"the report of the migration is damaged: {error}",
                    path=self._new / _REPORT_NAME,
                    offset=0,
                    remedy=f"rename {self._original} to {self._path}, and start "
                    f"`{migrate_command(self._path)}` again",
                ) from error
            if vfs.exists(self._path / "LOCK"):
                vfs.unlink(self._path / "LOCK")
            vfs.sync_directory(self._path.parent)
            self._install()
        finally:
            lock.release()
        if self._is_within:
            remove_emptied(self._new, self._path, vfs)
        return msgspec.structs.replace(report, outcome=MigrationOutcome.COMPLETED)
