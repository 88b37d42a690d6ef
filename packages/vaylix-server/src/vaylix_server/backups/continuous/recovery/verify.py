"""What `vaylix backup verify` does beside a restore of the newest state."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_server.backups.continuous.catalog import databases_in
from vaylix_server.backups.continuous.files import DamagedFileError
from vaylix_server.backups.continuous.recovery.fetching import concurrently
from vaylix_storage.errors import CorruptionError
from vaylix_storage.offline.progress import progress_counter

if TYPE_CHECKING:
    from vaylix_server.backups.continuous.catalog import Database
    from vaylix_server.backups.continuous.files import BackupFiles
    from vaylix_server.backups.continuous.recovery.restore import Restored
    from vaylix_storage.offline.progress import Progress


def find_damage(
    files: BackupFiles, database: Database, restored: Restored, progress: Progress
) -> list[str]:
    """Return a line for each damaged file, and for each chain with missing files."""
    damage = {error.file: error.reason for error in restored.damage}
    known = {*restored.used, *damage}
    total = sum(size for file, size in database.files() if file not in known)
    on_read = progress_counter(progress, "checking the other files", total)
    others = ((file, size) for file, size in database.files() if file not in known)
    for file, size, outcome in concurrently(files.authenticate, others):
        try:
            outcome.result()
        except DamagedFileError as error:
            damage[file] = error.reason
        on_read(size)
    damaged_chains, lines = {file.chain for file in damage}, []
    for name, first in database.chains.items():
        orphans, missing = first.orphans(), first.missing_serials()
        if not (orphans or missing or name in damaged_chains):
            continue
        # Nodes upload and prune meanwhile, so only what a second listing confirms counts.
        folder = f"{database.name}/{name}"
        later = databases_in(files.list(f"{folder}/"), files.key).get(database.name)
        if later is None or (second := later.chains.get(name)) is None:
            if name == restored.chain:
                raise CorruptionError(
                    f"{folder} was deleted during the check", remedy="repeat the check"
                )
            continue
        lines += [f"{files.key.path(file)}: {damage[file]}" for file in damage if file in second]
        if orphans and orphans == second.orphans():
            lines.append(f"{folder}: the base of piece {min(orphans)} is missing")
        if missing := missing & second.missing_serials():
            lines.append(
                f"{folder}: pieces are missing, {len(missing)} from number {min(missing)} on"
            )
    return lines
