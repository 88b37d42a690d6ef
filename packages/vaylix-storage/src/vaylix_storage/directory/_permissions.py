"""Permissions: only the user of the process may read the files.

Everything in a data directory is made with 0600 or 0700, but a copy, a restore from a backup or an
operator may have changed that, and a key file may lie anywhere. A user who can read both the key
file and the data can read all keys and values. So every start looks for files that others can read,
changes the mode of those that belong to the user of the process, and reports all of them.
"""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_storage._names import STAGING_SUFFIX, is_audit_name
from vaylix_storage._vfs import DIRECTORY_MODE, FILE_MODE, Vfs
from vaylix_storage.errors import FileSystemError
from vaylix_storage.log._catalog import parse_segment_name
from vaylix_storage.snapshot._manifest import parse_snapshot_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator


# Permissions of the group and of other users.
_OPEN_BITS: Final = 0o077
# A secret that another user hands over through the group, as Kubernetes and systemd do.
_HANDED_OVER_MODE: Final = 0o440
# The files that a server or a store keeps at the top of its directory.
OWN_NAMES: Final = frozenset(
    {
        "LOCK",
        "UNFINISHED",
        "ancestry.json",
        "backup-mount",
        "clock-offset",
        "cluster-state.json",
        "data-agreed.json",
        "data-copied",
        "data-diverged.json",
        "data-engine",
        "data-engine-origin",
        "fence.json",
        "interim.json",
        "keyring.bin",
        "maintenance.mode",
        "manifest.bin",
        "migration.json",
        "node.json",
        "restore.json",
        "server.lock",
        "shared-users",
        "storage-backend",
        "storage.key",
        "storage.key.new",
        "wal.begun",
    }
)
_BACKUPS_NAME: Final = "backups"


class ModeFinding(msgspec.Struct, frozen=True):
    """A file or directory that other users can access.

    `mode` is its present mode, and `wanted` the most permissive acceptable one. `is_own` says
    whether it belongs to the user of this process, so that it can be restricted.
    """

    path: Path
    mode: int
    wanted: int
    is_own: bool

    @property
    def remedy(self) -> str:
        """The shell command with which an operator can restrict the mode."""
        return f"chmod {self.mode & self.wanted:o} {shlex.quote(str(self.path))}"

    def __str__(self) -> str:
        whose = "" if self.is_own else ", and belongs to another user"
        return (
            f"{self.path} has mode {self.mode:04o}, which gives other users access{whose}; "
            f"restrict it: {self.remedy}"
        )


def find_loose_modes(
    directory: Path, *, vfs: Vfs, others: Iterable[Path] = ()
) -> list[ModeFinding]:
    """Return what other users can access: `directory` itself, and the Vaylix files in it.

    Changes nothing. Files in the directory that are not Vaylix's are ignored. `others` are further
    files, such as a key file that lies elsewhere; symbolic links are followed for these, but not in
    the directory. Missing paths are skipped. Raises FileSystemError.

    A file of `others` outside the directory is accepted if it belongs to another user and has mode
    0440, since Kubernetes and systemd hand secrets over like that.
    """
    findings = []
    inside = dict.fromkeys(_own_paths(directory, vfs))
    for path in inside | dict.fromkeys(others):
        try:
            mode = vfs.mode(path)
            if mode == _HANDED_OVER_MODE and path not in inside and not vfs.is_own(path):
                continue
            if mode & _OPEN_BITS:
                wanted = DIRECTORY_MODE if vfs.is_directory(path) else FILE_MODE
                findings.append(ModeFinding(path, mode, wanted, vfs.is_own(path)))
        except FileNotFoundError:
            continue
        except OSError as error:
            raise FileSystemError(f"cannot read its mode: {error}", path=path) from error
    return findings


def tighten_modes(findings: Iterable[ModeFinding], *, vfs: Vfs) -> list[ModeFinding]:
    """Remove from each finding's path the permissions that its `wanted` mode lacks.

    Return the findings that remain, because the path belongs to another user or `chmod` has failed.
    No permission is ever added.
    """
    left = []
    for finding in findings:
        if not finding.is_own:
            left.append(finding)
            continue
        try:
            vfs.set_mode(finding.path, finding.mode & finding.wanted)
        except FileNotFoundError:
            continue
        except OSError:
            # A volume that is read only, or has no modes. The caller warns, and continues.
            left.append(finding)
    return left


def _own_paths(directory: Path, vfs: Vfs) -> Iterator[Path]:
    """Yield a data directory, and what in it has one of our names, with all backups."""
    yield directory
    yield from _files(directory, vfs, lambda name: name in OWN_NAMES or is_audit_name(name))
    for name, is_own in (("wal", _is_segment), ("snapshots", _is_snapshot)):
        if vfs.is_directory(directory / name):
            yield directory / name
            yield from _files(directory / name, vfs, is_own)
    waiting = [directory / _BACKUPS_NAME] if vfs.is_directory(directory / _BACKUPS_NAME) else []
    while waiting:
        path = waiting.pop()
        yield path
        yield from _files(path, vfs, lambda _: True)
        waiting.extend(path / name for name in _names(path, vfs.list_subdirectories))


def _is_segment(name: str) -> bool:
    return name == "next" or parse_segment_name(name) is not None


def _is_snapshot(name: str) -> bool:
    return parse_snapshot_name(name) is not None


def _files(directory: Path, vfs: Vfs, is_own: Callable[[str], bool]) -> Iterator[Path]:
    for name in _names(directory, vfs.list_directory):
        if is_own(name.removesuffix(STAGING_SUFFIX)):
            yield directory / name


def _names(path: Path, list_names: Callable[[Path], list[str]]) -> list[str]:
    try:
        return list_names(path)
    except FileNotFoundError:
        return []
    except OSError as error:
        raise FileSystemError(f"cannot be listed: {error}", path=path) from error
