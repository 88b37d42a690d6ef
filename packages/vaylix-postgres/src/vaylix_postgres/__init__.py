"""The data engine `postgres`: the keys of Vaylix servers in a database that speaks PostgreSQL."""

from __future__ import annotations

from vaylix_postgres._store import PostgresStore
from vaylix_server import hookimpl
from vaylix_server.interfaces import DataEngine

__all__ = ["PostgresStore", "vaylix_data_engines"]


@hookimpl
def vaylix_data_engines() -> list[DataEngine]:
    """Register the engine."""
    return [
        DataEngine(
            name="postgres",
            open=PostgresStore,
            how_to_count="count with SELECT count(*) FROM vaylix_entries",
            how_to_clear="clear with TRUNCATE vaylix_entries",
            how_to_back_up="back up and restore with the tools of the database, such as pg_dump",
            # A B-tree index entry is limited to 2704 bytes.
            key_bytes_max=2600,
        )
    ]
