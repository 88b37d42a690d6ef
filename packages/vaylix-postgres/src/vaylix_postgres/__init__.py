"""The data engine `postgres`: the keys of Vaylix servers in a database that speaks PostgreSQL."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_server import hookimpl
from vaylix_server.interfaces import DataEngine

if TYPE_CHECKING:
    from vaylix_postgres._store import PostgresStore

__all__ = ["PostgresStore", "vaylix_data_engines"]


def _store_class() -> type[PostgresStore]:
    # Every server loads its plugins, and importing the driver takes a sixth of its start.
    from vaylix_postgres._store import PostgresStore  # noqa: PLC0415

    return PostgresStore


def __getattr__(name: str) -> object:
    """Import `PostgresStore` at its first use."""
    if name != "PostgresStore":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _store_class()


@hookimpl
def vaylix_data_engines() -> list[DataEngine]:
    """Register the data engine `postgres`."""
    return [
        DataEngine(
            name="postgres",
            open=lambda url: _store_class()(url),  # noqa: PLW0108  # Not imported until then.
            how_to_count=(
                "`vaylix-client count` counts all databases together, like "
                "SELECT count(*) FROM vaylix_entries WHERE version <> 0"
            ),
            how_to_clear="clear with TRUNCATE vaylix_entries, or vaylix_sealed if it is encrypted",
            how_to_back_up="back up and restore with the tools of the database, such as pg_dump",
            # A B-tree index entry is limited to 2704 bytes.
            key_bytes_max=2600,
        )
    ]
