"""`snapshot.bin`: a symbolic link to the newest snapshot, for jobs that watch that name of 0.9.

Nothing of Vaylix reads it, and the storage of every release skips links when it lists a directory.
So it is not synced, a start corrects it, and a failure to make it affects nothing else.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage import Engine


_LINK_NAME: Final = "snapshot.bin"
_SNAPSHOT_MAGIC: Final = b"VAYLIXS4"


def update_snapshot_link(engine: Engine) -> str | None:
    """Point the link at the current snapshot, or remove it; return why that was not possible."""
    link, current = engine.directory.path / _LINK_NAME, engine.manifest.current
    try:
        if _is_foreign(link):
            return f"{link} was not made by this server, so it is left alone and is not read"
        if current is None:
            link.unlink(missing_ok=True)
        else:
            _point(link, engine.snapshot_path(current.meta.index))
    except OSError as error:
        # An outdated link would soon lead nowhere.
        with suppress(OSError):
            if link.is_symlink():
                link.unlink()
        return f"no link {link} to the newest snapshot: {error.strerror}"
    return None


def _is_foreign(link: Path) -> bool:
    """Return whether the name is taken by anything but a link, or a copy that followed the link."""
    if link.is_symlink() or not link.exists():
        return False
    if not link.is_file():
        return True
    with link.open("rb") as file:
        return file.read(len(_SNAPSHOT_MAGIC)) != _SNAPSHOT_MAGIC


def _point(link: Path, snapshot: Path) -> None:
    # Relative, so that the directory can be moved.
    target = snapshot.relative_to(link.parent)
    if link.is_symlink() and link.readlink() == target:
        return
    staging = link.with_name(f"{link.name}.tmp")
    staging.unlink(missing_ok=True)
    staging.symlink_to(target)
    # `stat` and `find` show the time of the link itself.
    with suppress(OSError):
        made_ns = snapshot.stat().st_mtime_ns
        os.utime(staging, ns=(made_ns, made_ns), follow_symlinks=False)
    staging.replace(link)
