"""A data directory remembers its data engine.

A server that was started without it by mistake would serve the keys from before the engine, and
would grant locks that clients of the other servers hold. That also holds for a copy or a restore of
the directory, so these take the markers along.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorCode
from vaylix_server.errors import StartupError
from vaylix_server.write.engine.path import declares
from vaylix_server.write.engine.shared_users import MARKER_NAME
from vaylix_storage import RealVfs, replace_file_durably

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_server.interfaces import EngineStore
    from vaylix_server.settings import Settings


_FILE_NAME: Final = "data-engine"
# Earlier releases gave the marker this name in a copy or a restore.
_OLD_NAME: Final = "data-engine-origin"


def outdated_data_warning(directory: Path) -> str | None:
    """Return the warning for a tool that reads the keys of a directory; None without an engine."""
    if (engine := _engine_of(directory)) is None:
        return None
    return (
        f"the keys, and any shared users, are in the database of --data-engine {engine}; "
        f"{directory} has only those from before the engine; to copy the present keys, run "
        "`vaylix-client backup` or `export` at a server of that database"
    )


def copy_markers(source: Path, target: Path) -> None:
    """Give a copy or a restore the markers of its source; raise OSError."""
    vfs = RealVfs()
    if (engine := _engine_of(source)) is not None:
        replace_file_durably(vfs, target / _FILE_NAME, f"{engine}\n".encode())
    if vfs.exists(shared := source / MARKER_NAME):
        replace_file_durably(vfs, target / MARKER_NAME, shared.read_bytes())


def _marker_of(directory: Path) -> Path:
    old = directory / _OLD_NAME
    return old if os.path.lexists(old) else directory / _FILE_NAME


def _engine_of(directory: Path) -> str | None:
    with suppress(OSError):
        return _marker_of(directory).read_text(encoding="utf-8", errors="replace").strip()
    return None


def _refuse_shared_directory(directory: Path) -> None:
    """Raise `StartupError` if the users of a directory are in an engine: its own are outdated."""
    path, code = directory / MARKER_NAME, ErrorCode.INVALID_ARGUMENTS
    if RealVfs().exists(path):
        remedy = (
            f"start with that engine, or fetch the users with `vaylix engine copy-users`; to "
            f"return to those from before --share-users, delete {path}"
        )
        what = f"the users of {directory} are kept by a data engine"
        raise StartupError(code.code, code.title, what, remedy)


def adopt_engine(directory: Path, engine: str | None) -> None:
    """Record the engine of this start, unless the directory has one; raise OSError."""
    if engine is not None and not RealVfs().exists(path := _marker_of(directory)):
        replace_file_durably(RealVfs(), path, f"{engine}\n".encode())


def refuse_other_engine(settings: Settings, store: EngineStore | None) -> None:
    """Raise `StartupError` if the keys or users of the directory are elsewhere, or OSError."""
    directory = settings.data_dir
    if store is None or not declares(store, "shares_users"):
        _refuse_shared_directory(directory)
    if not RealVfs().exists(path := _marker_of(directory)):
        return
    if settings.data_engine != (before := path.read_text("utf-8", "replace").strip()):
        code = ErrorCode.INVALID_ARGUMENTS
        what = f"the keys of {directory} were last kept by --data-engine {before}"
        remedy = (
            "start with that flag and its URL; to leave the engine, run `vaylix-client export "
            f"keys.jsonl` at one of its servers, delete {path}, start this server, and replace its "
            "older keys with `vaylix-client clear` and `vaylix-client import keys.jsonl`"
        )
        raise StartupError(code.code, code.title, what, remedy)
