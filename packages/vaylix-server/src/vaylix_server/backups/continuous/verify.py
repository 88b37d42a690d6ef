"""What `vaylix backup verify` does beside a restore of the newest state."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_server.backups.continuous.catalog import databases_in
from vaylix_server.backups.continuous.files import DamagedFileError
from vaylix_server.backups.continuous.restore import byte_counter, last_heads

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_server.backups.continuous.catalog import Database
    from vaylix_server.backups.continuous.files import BackupFiles
    from vaylix_server.backups.continuous.restore import Restored
    from vaylix_storage.offline import Progress


def successors(files: BackupFiles, databases: Mapping[str, Database]) -> dict[str, str]:
    """Return for each database the one that was restored from it, if it has not changed since."""
    names = {database.version: name for name, database in databases.items()}
    return {
        names[head.origin.restored_from]: name
        for name, database in (databases.items() if len(databases) > 1 else ())
        for head in last_heads(files, database).values()
        if head.origin.restored_from in names
    }


def find_damage(
    files: BackupFiles, database: Database, restored: Restored, progress: Progress
) -> list[str]:
    """Return a line for each damaged file, and for each chain with missing files."""
    damage = list(restored.damage)
    others = sorted(database.sizes.keys() - {*restored.used, *(error.file for error in damage)})
    total = sum(database.sizes[file] for file in others)
    on_read = byte_counter(progress, "checking the other files", total)
    for file in others:
        try:
            files.authenticate(file, database.sizes[file], on_read)
        except DamagedFileError as error:
            damage.append(error)
    # Nodes upload and prune meanwhile, so only what a second listing confirms counts.
    later = databases_in(files.list(f"{database.name}/"), files.key)[database.name]
    lines = [f"{error.path}: {error.reason}" for error in damage if error.file in later.sizes]
    for name in sorted(database.chains.keys() & later.chains.keys()):
        first, second = database.chains[name], later.chains[name]
        if (orphans := first.orphans()) and orphans == second.orphans():
            lines.append(f"{database.name}/{name}: the base of piece {min(orphans)} is missing")
        if missing := first.missing_serials() & second.missing_serials():
            lines.append(
                f"{database.name}/{name}: pieces are missing, {len(missing)} from number "
                f"{min(missing)} on"
            )
    return lines
