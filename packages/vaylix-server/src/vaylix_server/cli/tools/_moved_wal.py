"""The warning of a volume or a link at `wal/` that was renamed together with an old directory."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from vaylix_storage import RealVfs
from vaylix_storage.offline.internal import WAL_NAME, has_outside_wal

if TYPE_CHECKING:
    from pathlib import Path


def warn_if_wal_moved(kept: Path, target: Path) -> None:
    """Warn if the volume or link of the log has moved with the old directory to `kept`."""
    if not has_outside_wal(kept, RealVfs()):
        return
    old, new = kept / WAL_NAME, target / WAL_NAME
    if old.is_symlink():
        what, put_back = "symbolic link", f"remove the empty {new} and move the link there"
    else:
        what, put_back = "volume", f"unmount the volume and mount it at {new}"
    if new.is_dir():
        advice = (
            f"the new log is not in it; before the first start, move the files of {old} into a new "
            f"directory {old}.old, move the files of {new} into {old}, {put_back}, and rename "
            f"{old}.old to {old}"
        )
    else:
        advice = f"the new directory does not use it; do not put it back at {new}"
    click.echo(f"warning: the {what} at {new} has moved to {old}, and {advice}", err=True)
