"""The tables of an encrypted database, in SQL that both databases accept.

Sealed entries have a table of another name, so that a server which expects clear values fails. A
constraint refuses all values but those of the data key, whose copies are in `vaylix_keys`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_postgres._connection import Statement, first_column
from vaylix_server.interfaces import EngineSetupError, EngineUnavailableError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from vaylix_postgres._connection import Connection
    from vaylix_storage import Entry


CLEAR_TABLE: Final = b"vaylix_entries"
SEALED_TABLE: Final = b"vaylix_sealed"
KEY_ID_BYTES: Final = 4
CREATE_KEYS: Final = b"CREATE TABLE IF NOT EXISTS vaylix_keys (wrapped bytea PRIMARY KEY)"
ADD_KEY: Final = b"INSERT INTO vaylix_keys VALUES ($1)"
# For a change of the copies, which locks no row. Two changes must not remove each other's copy.
SERIALIZABLE: Final = Statement(b"SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
LIST_KEYS: Final = Statement(b"SELECT wrapped FROM vaylix_keys")
_REMOVE_OTHER_KEYS: Final = b"DELETE FROM vaylix_keys WHERE wrapped <> $1"


class Conversion(NamedTuple):
    """The arguments of `SealingStore.convert`."""

    entries: Callable[[Mapping[bytes, Entry]], Mapping[bytes, Entry]]
    shared: Callable[[bytes], bytes]
    wrapped_key: bytes | None


def require_form(table: bytes, *, is_sealed: bool) -> None:
    """Raise `EngineSetupError` unless the database has the table that the store expects."""
    if is_sealed and table != SEALED_TABLE:
        raise EngineSetupError(
            "the values in the database are encrypted", "set --data-engine-key-file"
        )
    if table == SEALED_TABLE and not is_sealed:
        raise EngineSetupError(
            "the values in the database are not encrypted",
            "run `vaylix engine encrypt` first, or omit --data-engine-key-file",
        )


async def key_change(connection: Connection, kept: bytes, added: bytes | None) -> Statement:
    """Return the write that changes the copies, within a serializable transaction."""
    (found,) = await connection.run(LIST_KEYS)
    if kept not in first_column(found):
        raise EngineUnavailableError("another command has just removed this key file")
    return Statement(_REMOVE_OTHER_KEYS, (kept,)) if added is None else Statement(ADD_KEY, (added,))
