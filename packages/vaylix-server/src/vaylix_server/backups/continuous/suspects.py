"""Suspect bases: those that a diverged node has uploaded since its data last agreed.

The node marks them with one file, whose name has its directory and a range of entries. Earlier
releases ignore that file. The node's pieces stay right, since they hold the log and not the state.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from vaylix_server.backups.continuous.names import FileName, is_cluster

if TYPE_CHECKING:
    from collections.abc import Container

    from vaylix_server.backups.continuous.catalog import Database, Route
    from vaylix_server.backups.continuous.files import BackupFiles
    from vaylix_server.backups.continuous.names import BackupKey


_FOLDER: Final = "diverged"
_MARKER: Final = re.compile(r".*/(?P<node>.+)-(?P<first>[0-9]+)-(?P<last>[0-9]+)-[0-9a-f]{16}")


def mark_suspects(files: BackupFiles, identity: tuple[str, str | None], entries: range) -> None:
    """Upload the marker for the bases of a member at these entries; raises `StoreError`."""
    node_id, cluster_id = identity
    assert cluster_id
    database = files.key.database(cluster_id, is_cluster=True)
    path = _marker_path(files.key, database, node_id, entries[0], entries[-1])
    files.put_path(path, [b"The data of this node differed. Keep this file for restores.\n"])


def find_suspects(files: BackupFiles, database: Database) -> set[FileName]:
    """Return the marked bases. A chain without a readable head may be that of any node."""
    suspects: set[FileName] = set()
    for stored in files.list(f"{database.name}/{_FOLDER}/") if is_cluster(database.name) else ():
        if (found := _MARKER.fullmatch(stored.name)) is None:
            continue
        node_id, first, last = found["node"], int(found["first"]), int(found["last"])
        if stored.name == _marker_path(files.key, database.name, node_id, first, last):
            for name, chain in database.chains.items():
                if name not in database.heads or database.heads[name].genesis.node_id == node_id:
                    suspects |= {base for base in chain.bases if first <= base.last_index <= last}
    return suspects


def avoid_suspects(
    route: Route, usable: Database, suspects: Container[FileName], time_ms: int | None
) -> list[Route] | None:
    """Return overlapping routes that begin at a base that is not suspect, and end with this one.

    All chains of a cluster hold one history, so the pieces of one can continue those of another.
    Returns None without such a base.
    """
    if route.base not in suspects:
        return [route]
    legs, routes = [route], [each for chain in usable.chains.values() for each in chain.routes()]
    routes.sort(key=lambda each: each.base.last_index, reverse=True)
    while True:
        reaching = [each for each in routes if each.last.last_index >= legs[0].base.last_index]
        for each in reaching:
            if each.base not in suspects and (time_ms is None or each.base.time_ms <= time_ms):
                return [each, *legs]
        if reaching[-1].base.last_index >= legs[0].base.last_index:
            return None
        legs.insert(0, reaching[-1])


def last_sound_ms(route: Route, usable: Database, suspects: Container[FileName]) -> int | None:
    """Return the last time before a route that a base reaches which is not suspect."""
    routes = (each for chain in usable.chains.values() for each in chain.routes())
    ends = (each.last.time_ms for each in routes if each.base not in suspects)
    return max((end_ms for end_ms in ends if end_ms < route.base.time_ms), default=None)


def _marker_path(key: BackupKey, database: str, node_id: str, first: int, last: int) -> str:
    path = f"{database}/{_FOLDER}/{node_id}-{first}-{last}"
    return f"{path}-{key.sign(path)[:8].hex()}"
