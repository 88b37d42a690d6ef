"""The one table of the commands on named keys: arity, keys, authorization and meaning."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, TypeAlias

import vaylix_protocol as vtp
from vaylix_resp._commands import _keys as keys
from vaylix_resp._commands import _strings as strings

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from vaylix_resp._commands._entries import Entries
    from vaylix_resp._wire.values import Value

_Needs: TypeAlias = "Callable[[Sequence[bytes]], tuple[vtp.Command, ...]]"

_WITHOUT_VALUES: Final = frozenset(
    (
        *("SETNX", "SETEX", "PSETEX", "MSET", "MSETNX", "DEL", "UNLINK", "EXISTS", "TOUCH", "TYPE"),
        *("EXPIRE", "PEXPIRE", "EXPIREAT", "PEXPIREAT", "PERSIST"),
        *("TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME"),
    )
)
_WITH_DESTINATION: Final = frozenset(("RENAME", "RENAMENX", "COPY", "MOVE"))
_VALUE_OPTIONS: Final = frozenset((b"GET", b"IFEQ"))


@dataclass(frozen=True, slots=True)
class DataCommand:
    """A command on named keys. Arity, flags and key positions are as in Redis's COMMAND INFO.

    Its functions take the arguments with the name first, in a number that `arity` allows. `needs`
    returns the Vaylix commands that a user must be allowed to send, for `Client.refusal`.
    """

    name: str
    arity: int
    flags: tuple[str, ...]
    evaluate: Callable[[Entries, Sequence[bytes]], Value]
    needs: _Needs
    last_key: int = 1
    key_step: int = 1
    first_key: int = 1

    @property
    def is_write(self) -> bool:
        """Whether it may change a key."""
        return "write" in self.flags

    def keys(self, arguments: Sequence[bytes]) -> Sequence[bytes]:
        """Return the keys that the arguments name."""
        end = None if self.last_key < 0 else self.last_key + 1
        return arguments[self.first_key : end : self.key_step]

    def overwrites(self, arguments: Sequence[bytes]) -> bool:
        """Return whether neither reply nor effect depends on what its keys hold."""
        if self.name == "SET":
            return len(arguments) == 3 or (
                len(arguments) == 5 and arguments[3].upper() in strings.TIMES
            )
        return self.name in ("SETEX", "PSETEX", "MSET")

    def value_keys(self, arguments: Sequence[bytes]) -> Sequence[bytes]:
        """Return the keys whose stored values it uses. Of the others it needs only the expiry."""
        if self.name in _WITHOUT_VALUES:
            return ()
        if self.name == "SET" and _VALUE_OPTIONS.isdisjoint(map(bytes.upper, arguments[3:])):
            return ()
        return arguments[1:2] if self.name in _WITH_DESTINATION else self.keys(arguments)


def find_command(arguments: Sequence[bytes]) -> DataCommand | None:
    """Return the command that the first argument names in any case; None if it is not in the table.

    Raises `Error` for a wrong number of arguments.
    """
    command = COMMANDS.get(arguments[0].upper())
    if command is None or len(arguments) == command.arity or 0 < -command.arity <= len(arguments):
        return command
    raise strings.wrong_arity(command.name)


def _reads(arguments: Sequence[bytes]) -> tuple[vtp.Command, ...]:
    return (vtp.Get(arguments[1]),)


def _reads_all(arguments: Sequence[bytes]) -> tuple[vtp.Command, ...]:
    return (vtp.MGet(tuple(arguments[1:])),)


def _stores(arguments: Sequence[bytes]) -> tuple[vtp.Command, ...]:
    return (vtp.Set(arguments[1], arguments[-1]),)


def _stores_all(arguments: Sequence[bytes]) -> tuple[vtp.Command, ...]:
    # With a value too few the command fails later, as in Redis.
    return (vtp.MSet(tuple(zip(arguments[1::2], [*arguments[2::2], b""], strict=False))),)


def _sets(arguments: Sequence[bytes]) -> tuple[vtp.Command, ...]:
    stores = vtp.Set(arguments[1], arguments[2])
    compares = any(word.upper() == b"IFEQ" for word in arguments[3:])
    return (vtp.Get(arguments[1]), stores) if compares else (stores,)


def _adds(arguments: Sequence[bytes]) -> tuple[vtp.Command, ...]:
    return (vtp.Add(arguments[1], 1),)


def _deletes(arguments: Sequence[bytes]) -> tuple[vtp.Command, ...]:
    return (vtp.Del(tuple(arguments[1:])),)


def _compares_and_deletes(arguments: Sequence[bytes]) -> tuple[vtp.Command, ...]:
    return vtp.Get(arguments[1]), vtp.Del((arguments[1],))


def _expires(arguments: Sequence[bytes]) -> tuple[vtp.Command, ...]:
    return (vtp.Persist(arguments[1]),)


def _gets_and_expires(arguments: Sequence[bytes]) -> tuple[vtp.Command, ...]:
    return (vtp.GetEx(arguments[1], persist=True),) if arguments[2:] else _reads(arguments)


def _renames(arguments: Sequence[bytes]) -> tuple[vtp.Command, ...]:
    return (vtp.Rename(arguments[1], arguments[2]),)


def _copies(arguments: Sequence[bytes]) -> tuple[vtp.Command, ...]:
    return vtp.Get(arguments[1]), vtp.Set(arguments[2], b"")


_READ: Final = ("readonly",)
_READ_FAST: Final = ("readonly", "fast")
_WRITE: Final = ("write",)
_WRITE_FAST: Final = ("write", "fast")
_GROW: Final = ("write", "denyoom")
_GROW_FAST: Final = ("write", "denyoom", "fast")


def _expire(name: str, unit_ms: int, *, is_relative: bool) -> DataCommand:
    evaluate = partial(keys.expire, unit_ms=unit_ms, is_relative=is_relative)
    return DataCommand(name, -3, _WRITE_FAST, evaluate, _expires)


def _expiry(name: str, unit_ms: int, *, is_relative: bool) -> DataCommand:
    evaluate = partial(keys.expiry, unit_ms=unit_ms, is_relative=is_relative)
    return DataCommand(name, 2, _READ_FAST, evaluate, _reads)


_ALL: Final = (
    DataCommand("GET", 2, _READ_FAST, strings.get, _reads),
    DataCommand("SET", -3, _GROW, strings.set_value, _sets),
    DataCommand("SETNX", 3, _GROW_FAST, strings.set_unless_exists, _stores),
    DataCommand("SETEX", 4, _GROW, partial(strings.set_expiring, b"EX"), _stores),
    DataCommand("PSETEX", 4, _GROW, partial(strings.set_expiring, b"PX"), _stores),
    DataCommand("GETSET", 3, _GROW_FAST, strings.get_and_set, _stores),
    DataCommand("GETDEL", 2, _WRITE_FAST, strings.get_and_delete, _deletes),
    DataCommand("GETEX", -2, _WRITE_FAST, strings.get_and_expire, _gets_and_expires),
    DataCommand("MGET", -2, _READ_FAST, strings.get_many, _reads_all, -1),
    DataCommand("MSET", -3, _GROW, strings.set_many, _stores_all, -1, 2),
    DataCommand("MSETNX", -3, _GROW, strings.set_unless_exists, _stores_all, -1, 2),
    DataCommand("APPEND", 3, _GROW_FAST, strings.append, _stores),
    DataCommand("STRLEN", 2, _READ_FAST, strings.length, _reads),
    DataCommand("GETRANGE", 4, _READ, strings.get_range, _reads),
    DataCommand("SETRANGE", 4, _GROW, strings.set_range, _stores),
    DataCommand("INCR", 2, _GROW_FAST, partial(strings.add, 1), _adds),
    DataCommand("DECR", 2, _GROW_FAST, partial(strings.add, -1), _adds),
    DataCommand("INCRBY", 3, _GROW_FAST, partial(strings.add, 1), _adds),
    DataCommand("DECRBY", 3, _GROW_FAST, partial(strings.add, -1), _adds),
    DataCommand("INCRBYFLOAT", 3, _GROW_FAST, strings.add_float, _adds),
    DataCommand("DELIFEQ", 3, _WRITE_FAST, strings.delete_if_equal, _compares_and_deletes),
    DataCommand("DEL", -2, _WRITE, keys.delete, _deletes, -1),
    DataCommand("UNLINK", -2, _WRITE_FAST, keys.delete, _deletes, -1),
    DataCommand("EXISTS", -2, _READ_FAST, keys.count_existing, _reads_all, -1),
    DataCommand("TOUCH", -2, _READ_FAST, keys.count_existing, _reads_all, -1),
    DataCommand("TYPE", 2, _READ_FAST, keys.type_of, _reads),
    DataCommand("RENAME", 3, _WRITE, keys.rename, _renames, 2),
    DataCommand("RENAMENX", 3, _WRITE_FAST, keys.rename_unless_exists, _renames, 2),
    DataCommand("MOVE", 3, _WRITE_FAST, keys.move, _renames, 2),
    DataCommand("COPY", -3, _GROW, keys.copy, _copies, 2),
    _expire("EXPIRE", 1000, is_relative=True),
    _expire("PEXPIRE", 1, is_relative=True),
    _expire("EXPIREAT", 1000, is_relative=False),
    _expire("PEXPIREAT", 1, is_relative=False),
    _expiry("TTL", 1000, is_relative=True),
    _expiry("PTTL", 1, is_relative=True),
    _expiry("EXPIRETIME", 1000, is_relative=False),
    _expiry("PEXPIRETIME", 1, is_relative=False),
    DataCommand("PERSIST", 2, _WRITE_FAST, keys.persist, _expires),
)
# By name in upper case.
COMMANDS: Final[Mapping[bytes, DataCommand]] = MappingProxyType(
    {command.name.encode(): command for command in _ALL}
)
