"""Maps the keys of a command to stored keys, by the rules of `vaylix_protocol.redis_keys`."""

from __future__ import annotations

from itertools import pairwise
from typing import Final

from vaylix_protocol.redis_keys import ESCAPE, PREFIXES, escaped, prefixed
from vaylix_resp._commands._keys import parse_database
from vaylix_resp._commands._table import COMMANDS
from vaylix_resp._wire.values import Error

__all__ = ["EVALS", "PREFIXES", "is_own_name", "with_stored_keys"]

# These bound the time for one command. No list of the protocol is longer than the first.
_KEYS_MAX: Final = 65_535
_ESCAPES_MAX: Final = 512 * 1024
_ON_ONE_KEY: Final = frozenset(name for name, each in COMMANDS.items() if each.last_key == 1)
EVALS: Final = frozenset((b"EVAL", b"EVALSHA", b"EVAL_RO", b"EVALSHA_RO"))


def with_stored_keys(database: int, arguments: list[bytes]) -> list[bytes]:
    """Return a command with stored keys in place of the client's; the same list if none differs.

    Call it once for each command: a stored key would be mapped again. The database of MOVE becomes
    the stored key of its destination. Raises `Error` for more keys than it can map quickly.
    """
    name = arguments[0] if arguments[0] in COMMANDS else arguments[0].upper()
    if not database and (at := _sole_key_position(name, arguments)) and is_own_name(arguments[at]):
        return arguments
    if name in (b"COPY", b"MOVE") and len(arguments) > 2:
        return _with_destination(database, name, arguments)
    positions = _key_positions(name, arguments)
    keys = arguments[positions]
    joined = b"\0".join(keys)
    escapes = 0 if joined.isascii() else _escape_count(joined)
    if not keys or (not escapes and not database and b"@db" not in joined):
        return arguments
    if len(keys) > _KEYS_MAX:
        raise Error(f"ERR a command may have {_KEYS_MAX} keys at most; send less")
    if escapes and escapes + _work_beside_escapes(joined, len(keys)) > _ESCAPES_MAX:
        raise Error("ERR too many or too long binary keys in a command; send less")
    stored = arguments.copy()
    stored[positions] = [prefixed(database, escaped(key) if escapes else key) for key in keys]
    return stored


def _sole_key_position(name: bytes, arguments: list[bytes]) -> int:
    """Return the position of the key of a usual command or script, which has one; or else 0."""
    if name in _ON_ONE_KEY:
        return 1 if len(arguments) > 1 else 0
    return 3 if len(arguments) > 3 and arguments[2] == b"1" and name in EVALS else 0


def is_own_name(key: bytes) -> bool:
    """Return whether a key certainly is the same for a client of database 0 and in the store."""
    return not key.startswith(b"@") and key.isascii()


def _escape_count(data: bytes) -> int:
    valid = data.decode(errors="ignore").encode()
    return len(data) - len(valid) + len(ESCAPE) * data.count(ESCAPE)


def _work_beside_escapes(data: bytes, key_count: int) -> int:
    """Return how many escapes take as long as the rest of the work of `escaped`, as measured."""
    return data.count(b"\\") + len(data) // 16 + 16 * key_count


def _with_destination(database: int, name: bytes, arguments: list[bytes]) -> list[bytes]:
    """Map COPY or MOVE. COPY checks its options again when it runs, and reports a bad one then."""
    word, source, destination, *options = arguments
    numbers = [number for option, number in pairwise(options) if option.upper() == b"DB"]
    if name == b"MOVE":
        numbers, destination = [destination], source
    try:
        target = parse_database(numbers[-1]) if numbers else database
    except Error:
        if name == b"MOVE":
            raise
        target = database
    (_, source), (_, destination) = (
        with_stored_keys(database, [b"GET", source]),
        with_stored_keys(target, [b"GET", destination]),
    )
    return [word, source, destination, *options]


def _key_positions(name: bytes, arguments: list[bytes]) -> slice:
    command = COMMANDS.get(name)
    if command is not None:
        end = None if command.last_key < 0 else command.last_key + 1
        return slice(1, end, command.key_step)
    if name == b"WATCH":
        return slice(1, None)
    # A script with any other number of keys is refused.
    if name in EVALS and len(arguments) > 3 and arguments[2].isdigit() and len(arguments[2]) < 10:
        return slice(3, 3 + int(arguments[2]))
    return slice(0)
