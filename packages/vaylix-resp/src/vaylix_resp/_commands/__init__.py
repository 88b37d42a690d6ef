"""The commands on named keys, with Redis's meaning. Pure: the script worker imports it, too."""

from vaylix_protocol.redis_keys import DATABASE_COUNT
from vaylix_resp._commands._direct import Direct, Shape, plain
from vaylix_resp._commands._direct_hashes import FIELDS_MAX, HashShape
from vaylix_resp._commands._entries import (
    LAST_BYTES_MAX,
    TYPE_NAMES,
    Entries,
    Entry,
    content_of,
)
from vaylix_resp._commands._excerpt import Excerpt
from vaylix_resp._commands._keys import parse_database
from vaylix_resp._commands._numbers import parse_cursor, parse_integer
from vaylix_resp._commands._strings import wrong_arity
from vaylix_resp._commands._table import COMMANDS, DataCommand, find_command

__all__ = [
    "COMMANDS",
    "DATABASE_COUNT",
    "FIELDS_MAX",
    "LAST_BYTES_MAX",
    "TYPE_NAMES",
    "DataCommand",
    "Direct",
    "Entries",
    "Entry",
    "Excerpt",
    "HashShape",
    "Shape",
    "content_of",
    "find_command",
    "parse_cursor",
    "parse_database",
    "parse_integer",
    "plain",
    "wrong_arity",
]
