"""Storage backend `sqlite`: the log and the snapshots in one SQLite file, without encryption."""

import uuid
from pathlib import Path

from vaylix_example.sqlite.database import Database
from vaylix_example.sqlite.log import Log
from vaylix_example.sqlite.snapshots import Snapshots
from vaylix_server import StartupError, hookimpl
from vaylix_server.interfaces import StorageBackend, StorageRequest
from vaylix_storage import Keyspace
from vaylix_storage.backend import Storage
from vaylix_storage.errors import StorageError


def sqlite_storage(directory: Path) -> Storage:
    """Open or create the database in a directory; raises StorageError."""
    database = Database(directory / "vaylix.db")
    try:
        node_id = database.get("node_id", str) or uuid.uuid4().hex
        database.put("node_id", node_id)
        log = Log(database)
        snapshots = Snapshots(database, log)
    except BaseException:
        database.close()
        raise
    return Storage(
        log=log,
        snapshots=snapshots,
        keyspace=Keyspace(),
        node_id=node_id,
        encryption_key_id=None,
        close=database.close,
        abandon=database.close,
        notes=(f"the data are in {database.path}, and are not encrypted",),
        group_log=log,
        group_snapshots=snapshots,
    )


def _open(request: StorageRequest) -> Storage:
    try:
        return sqlite_storage(request.directory)
    except StorageError as error:
        remedy = "check that no other server uses the file, or restore it from a backup"
        raise StartupError(error.code, error.name, str(error), remedy) from error


@hookimpl
def vaylix_storage_backends() -> list[StorageBackend]:
    """Register the backend."""
    return [StorageBackend(name="sqlite", open=_open)]
