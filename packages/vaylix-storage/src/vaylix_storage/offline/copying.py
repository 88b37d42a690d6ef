"""Copying a data directory, also one that a server is using.

What is copied are the files of one moment (`_consistent_view`); a write that was under way is a
torn tail at worst.

The copy is built under a staging name, marked as unfinished, verified from its files like any
directory, and only then gets its name and loses the mark. It is the same node of the same history:
a backup, not a second node. A target that no rename can replace is filled in place (`_vacancy`).
"""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_storage._names import KEY_NAME, MANIFEST_NAME, SNAPSHOTS_NAME, WAL_NAME
from vaylix_storage._vfs import create_file_durably
from vaylix_storage.directory._staging import (
    begin_building,
    clear_built,
    finish_building,
    hand_over,
    is_leftover,
    is_unfinished,
    remove_built,
    sibling,
)
from vaylix_storage.directory._vacancy import (
    describe_contents,
    is_filled_in_place,
    is_vacant,
    refuse_dangling_wal,
)
from vaylix_storage.errors import CorruptionError, FileSystemError, StorageError, file_errors
from vaylix_storage.offline._consistent_view import SMALL_NAMES, ConsistentViewVfs, Part
from vaylix_storage.offline._examination import missing_snapshot
from vaylix_storage.offline._layout import load_identity, load_keyring
from vaylix_storage.offline._read_only import ReadOnlyVfs, RenamedVfs
from vaylix_storage.offline.progress import Progress, no_progress
from vaylix_storage.offline.verify import State, Verification, check_is_directory, examine
from vaylix_storage.snapshot._manifest import load_manifest, snapshot_name

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.keys._key_providers import KeyProvider


_SUFFIX: Final = ".copying"
_COPIES_MAX: Final = 3
_COPY_BYTES: Final = 1024 * 1024


class CopyResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `copy_directory`. `left_behind` names the source's files that it skipped.

    `size_bytes` counts the copied log files and snapshots. `has_key` says that the file
    `storage.key`, which unlocks the encryption keys, was copied, and `verification` is the check of
    the copy.
    """

    source: Path
    target: Path
    size_bytes: int
    has_key: bool
    left_behind: tuple[str, ...]
    verification: Verification

    def as_json(self) -> bytes:
        """Return the result encoded as JSON."""
        return msgspec.json.encode(self, enc_hook=str)


def copy_directory(
    source: Path,
    target: Path,
    *,
    vfs: Vfs,
    provider_for: Callable[[Path], KeyProvider],
    progress: Progress = no_progress,
) -> CopyResult:
    """Copy a data directory, in use or not, to `target`, which must not exist or be empty.

    `provider_for` returns the `KeyProvider` for a directory. The source's file `storage.key` is
    copied, unless it is a symbolic link. Nothing is changed in the source. Unrelated files in it,
    such as backups, are not copied.

    Raises CorruptionError for a source that is damaged, FileSystemError, and what
    `verify_directory` raises; then the target is missing or empty. After a crash the call can be
    repeated.
    """
    with file_errors("cannot be copied", source):
        check_is_directory(source, ReadOnlyVfs(vfs))
        with _writing(target):
            staging = _prepare_staging(source, target, vfs)
            begin_building(staging, vfs)
        try:
            result = _copy_and_verify(source, target, staging, vfs, provider_for, progress)
        except BaseException:
            # If this fails, too, the next attempt does it.
            with suppress(StorageError, OSError):
                discard = clear_built if staging == vfs.resolve(target) else remove_built
                discard(staging, vfs)
            raise
        with _writing(target):
            resolved = vfs.resolve(target)
            hand_over(staging, resolved if vfs.exists(resolved) else source, vfs)
            if staging != resolved:
                vfs.rename(staging, resolved)
                vfs.sync_directory(resolved.parent)
            finish_building(resolved, vfs)
    return result


def _writing(target: Path) -> AbstractContextManager[None]:
    """Attribute errors to the target, not the source: a full disk, missing rights."""
    remedy = "free some space there, or name another directory with --target-dir"
    return file_errors("the copy cannot be written", target, remedy=remedy)


def _prepare_staging(source: Path, target: Path, vfs: Vfs) -> Path:
    """Check the target, remove what an earlier attempt has left, and return where to build."""
    from_path, to_path = vfs.resolve(source), vfs.resolve(target)
    if from_path.is_relative_to(to_path) or to_path.is_relative_to(from_path):
        raise FileSystemError(
            f"a copy cannot lie in {source}, nor that in the copy",
            path=target,
            remedy="choose another target",
        )
    if is_filled_in_place(to_path, vfs):
        refuse_dangling_wal(to_path, vfs)
        if is_unfinished(to_path, vfs):
            clear_built(to_path, vfs)
        return to_path
    if vfs.exists(to_path) and not is_vacant(to_path, vfs):
        raise FileSystemError(
            f"the target is not empty{describe_contents(to_path, vfs)}",
            path=target,
            remedy="choose one that is empty or does not exist",
        )
    staging = sibling(target, _SUFFIX, vfs)
    _clear(staging, vfs)
    return staging


def _clear(staging: Path, vfs: Vfs) -> None:
    """Remove what an earlier attempt has left."""
    if not vfs.exists(staging):
        return
    if not is_leftover(staging, vfs):
        raise FileSystemError(
            "the name that the copy needs while it is built is taken",
            path=staging,
            remedy="remove or rename it",
        )
    remove_built(staging, vfs)


def _copy_and_verify(
    source: Path,
    target: Path,
    staging: Path,
    vfs: Vfs,
    provider_for: Callable[[Path], KeyProvider],
    progress: Progress,
) -> CopyResult:
    """Copy until a copy verifies; a partly seen write may need a second attempt."""
    copy_number = 0
    while True:
        copy_number += 1
        with closing(ConsistentViewVfs(source, ReadOnlyVfs(vfs))) as moment:
            parts = _parts_of(source, moment, provider_for(source))
            with _writing(target):
                _write(moment.small, parts, source, staging, vfs, progress)
        has_key = KEY_NAME in moment.small
        provider = provider_for(staging if has_key else source)
        # By the name that it will have.
        view = RenamedVfs(vfs, target, staging)
        verification = examine(target, view, provider, progress)
        if verification.state is not State.CORRUPT:
            break
        if copy_number == _COPIES_MAX:
            raise _damaged(verification, target, source)
        clear_built(staging, vfs)
        begin_building(staging, vfs)
    names = (*vfs.list_directory(source), *vfs.list_subdirectories(source))
    kept = {*SMALL_NAMES, SNAPSHOTS_NAME, WAL_NAME, "LOCK"}
    return CopyResult(
        source=source,
        target=target,
        size_bytes=sum(part.size for part in parts),
        has_key=has_key,
        left_behind=tuple(name for name in names if name not in kept),
        verification=verification,
    )


def _parts_of(source: Path, moment: ConsistentViewVfs, provider: KeyProvider) -> list[Part]:
    """Return the files to copy: segments, and the committed snapshots.

    Raises CorruptionError, ForeignFormatError, KeyringError, OSError.
    """
    parts = {part.path: part for part in moment.parts}
    counted = [part for path, part in parts.items() if path.parent.name == WAL_NAME]
    if not moment.exists(source / MANIFEST_NAME):
        return counted
    keyring = load_keyring(source, vfs=moment, provider=provider)
    timeline = bytes.fromhex(load_identity(source, moment).timeline)
    manifest = load_manifest(source / MANIFEST_NAME, vfs=moment, keyring=keyring, timeline=timeline)
    for entry in manifest.snapshots:
        path = Path(SNAPSHOTS_NAME, snapshot_name(entry.meta.index))
        if path not in parts:
            raise missing_snapshot(source / path)
        counted.append(parts[path])
    return counted


def _write(
    small: dict[str, bytes],
    parts: list[Part],
    source: Path,
    staging: Path,
    vfs: Vfs,
    progress: Progress,
) -> None:
    """Write a copy of what is open, all on the disk when this returns.

    Raises OSError for the copy, and FileSystemError for the source.
    """
    total = sum(part.size for part in parts)
    done = 0
    progress("copying", 0, total)
    for name in (SNAPSHOTS_NAME, WAL_NAME):
        vfs.make_directory(staging / name)
    for part in parts:
        with closing(vfs.create(staging / part.path)) as file:
            offset = 0
            while offset < part.size:
                data = _read(part, source, offset)
                if not data:
                    break
                file.write_at(offset, data)
                offset += len(data)
                done += len(data)
                progress("copying", done, total)
            file.sync()
    for name in (SNAPSHOTS_NAME, WAL_NAME):
        vfs.sync_directory(staging / name)
    for name, content in small.items():
        create_file_durably(vfs, staging / name, content)


def _read(part: Part, source: Path, offset: int) -> bytes:
    with file_errors("cannot be read", source / part.path):
        return part.file.read_at(offset, min(_COPY_BYTES, part.size - offset))


def _damaged(verification: Verification, target: Path, source: Path) -> CorruptionError:
    problem = verification.problems[0]
    path = problem.path
    if path.is_relative_to(target):
        path = source / path.relative_to(target)
    return CorruptionError(
        f"it is damaged, so its copy would be: {problem.reason}",
        path=path,
        offset=problem.offset,
        remedy="verify the directory itself; `vaylix storage repair` can recover what is intact",
    )
