"""The commands that name no keys: about the connection, the server, and all keys at once."""

from vaylix_resp._keyless._model import Connection, Exchange, KeylessCommand
from vaylix_resp._keyless._table import find_keyless, known_name, unknown_command

__all__ = [
    "Connection",
    "Exchange",
    "KeylessCommand",
    "find_keyless",
    "known_name",
    "unknown_command",
]
