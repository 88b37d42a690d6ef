"""Translates commands into those of the server that have exactly Redis's meaning.

A translation returns None, or raises `Error`, for arguments that are not plainly valid. The command
is then evaluated, which words Redis's errors in Redis's order.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Final, TypeAlias

import vaylix_protocol as vtp
from vaylix_protocol import port_commands as port
from vaylix_resp._commands import _keys as keys
from vaylix_resp._commands import _strings as strings
from vaylix_resp._commands._entries import TYPE_NAMES
from vaylix_resp._wire.values import OK, WRONG_TYPE, Error, Status, Value

# Turns a reply that is no error into Redis's.
Shape: TypeAlias = Callable[[vtp.Reply], Value]
Direct: TypeAlias = tuple[vtp.Command, Shape]
Translate: TypeAlias = Callable[[Sequence[bytes]], Direct | None]

# With these digits no expiry overflows, in seconds or in milliseconds.
_TIME_DIGITS_MAX: Final = 15
_TIME: Final = re.compile(rb"[1-9][0-9]{0,14}")
# Backpressure counts the bytes of a request. If short ones created large values, the data would
# pass the memory limit by far between two of its checks.
_OFFSET: Final = re.compile(rb"0|[1-9][0-9]{0,2}")
_UNITS: Final = {b"EX": vtp.TimeUnit.SECONDS, b"PX": vtp.TimeUnit.MILLISECONDS}
_NO_CONDITION: Final = vtp.SetCondition.NONE
_CONDITIONS: Final = {b"NX": vtp.SetCondition.NX, b"XX": vtp.SetCondition.XX}
_EXPIRE_CONDITIONS: Final = {each.name.encode(): each for each in port.ExpireCondition}


def plain(reply: vtp.Reply) -> Value:
    """Return the reply as it is, with 0 and 1 for a boolean, and an ATOMIC's only result."""
    if type(reply) is vtp.Value:
        return reply.data
    if type(reply) is vtp.Ok:
        return OK
    if type(reply) is vtp.NotFound:
        return None
    if isinstance(reply, vtp.Strings):
        return list(reply.values)
    if isinstance(reply, vtp.AtomicResult):
        return plain(reply.results[0]) if reply.succeeded else 0
    assert isinstance(reply, vtp.Bool | vtp.CountReply | vtp.Integer | vtp.Sum), reply
    return int(reply.value)


def _ok_or_null(reply: vtp.Reply) -> Value:
    assert isinstance(reply, vtp.Bool), reply
    return OK if reply.value else None


def _items(reply: vtp.Reply) -> tuple[vtp.Item, ...]:
    assert isinstance(reply, vtp.Items), reply
    return reply.items


def _existing_count(reply: vtp.Reply) -> Value:
    return len([item for item in _items(reply) if item.value is not None])


def _type(reply: vtp.Reply) -> Value:
    (item,) = _items(reply)
    return Status("none" if item.value is None else TYPE_NAMES[item.kind])


def _deleted_if_equal(reply: vtp.Reply) -> Value:
    assert isinstance(reply, vtp.AtomicResult), reply
    return Error(WRONG_TYPE) if any(item.kind for item in reply.items) else plain(reply)


def _expiry(unit_ms: int, reply: vtp.Reply, *, is_relative: bool) -> Value:
    assert isinstance(reply, vtp.Items), reply
    (item,) = reply.items
    if item.value is None:
        return -2
    return keys.shown_expiry(item.expires_at_ms, reply.now_ms if is_relative else 0, unit_ms)


def positional(command: Callable[..., vtp.Command]) -> Translate:
    """Return the translation into a command whose fields are the operands."""
    return lambda arguments: (command(*arguments[1:]), plain)


def on_keys(command: Callable[[tuple[bytes, ...]], vtp.Command]) -> Translate:
    """Return the translation into a command that takes a list of keys."""
    return lambda arguments: (command(tuple(arguments[1:])), plain)


def _expiration(unit: bytes, amount: bytes) -> vtp.Expiration | None:
    is_short = unit in _UNITS and len(amount) <= _TIME_DIGITS_MAX
    return _CACHED_EXPIRATION(unit, amount) if is_short else None


def _parse_expiration(unit: bytes, amount: bytes) -> vtp.Expiration | None:
    return vtp.Expiration(_UNITS[unit], int(amount)) if _TIME.fullmatch(amount) else None


# An application uses few lifetimes.
_CACHED_EXPIRATION: Final = lru_cache(maxsize=64)(_parse_expiration)


def set_value(arguments: Sequence[bytes]) -> Direct | None:
    """SET without IFEQ, EXAT and PXAT."""
    if len(arguments) == 3:
        return vtp.Set(arguments[1], arguments[2]), plain
    options = strings.parse_options(arguments[3:], strings.SET_OPTIONS)
    condition, expiration, returns = vtp.SetCondition.NONE, None, b"GET" in options
    for option in options.keys() - {b"GET", b"KEEPTTL"}:
        if option in _CONDITIONS:
            condition = _CONDITIONS[option]
        elif (expiration := _expiration(option, options[option])) is None:
            return None
    key, value, keeps_ttl = arguments[1], arguments[2], b"KEEPTTL" in options
    shape = _ok_or_null if condition and not returns else plain
    return vtp.Set(key, value, condition, expiration, keeps_ttl, returns), shape


def set_expiring(unit: bytes, arguments: Sequence[bytes]) -> Direct | None:
    """SETEX and PSETEX."""
    expiration = _expiration(unit, arguments[2])
    if expiration is None:
        return None
    return vtp.Set(arguments[1], arguments[3], _NO_CONDITION, expiration), plain


def get_and_set(arguments: Sequence[bytes]) -> Direct | None:
    """GETSET."""
    return vtp.Set(arguments[1], arguments[2], return_previous=True), plain


def get_and_expire(arguments: Sequence[bytes]) -> Direct | None:
    """GETEX with EX, PX or PERSIST."""
    if len(arguments) == 3 and arguments[2].upper() == b"PERSIST":
        return vtp.GetEx(arguments[1], persist=True), plain
    expiration = _expiration(arguments[2].upper(), arguments[3]) if len(arguments) == 4 else None
    return None if expiration is None else (vtp.GetEx(arguments[1], expiration), plain)


def set_many(arguments: Sequence[bytes]) -> Direct | None:
    """MSET."""
    if len(arguments) % 2 == 0:
        return None
    return vtp.MSet(tuple(zip(arguments[1::2], arguments[2::2], strict=True))), plain


def set_range(arguments: Sequence[bytes]) -> Direct | None:
    """SETRANGE."""
    _, key, offset, value = arguments
    return (port.SetRange(key, value, int(offset)), plain) if _OFFSET.fullmatch(offset) else None


def add(sign: int, arguments: Sequence[bytes]) -> Direct | None:
    """INCR, DECR, INCRBY and DECRBY."""
    return vtp.Add(arguments[1], strings.delta_of(sign, arguments)), plain


def delete_if_equal(arguments: Sequence[bytes]) -> Direct | None:
    """DELIFEQ."""
    _, key, value = arguments
    return vtp.Atomic((vtp.ValueGuard(key, value),), (vtp.Del((key,)),)), _deleted_if_equal


def count_existing(arguments: Sequence[bytes]) -> Direct | None:
    """EXISTS and TOUCH."""
    if len(arguments) == 2:
        return vtp.Exists(arguments[1]), plain
    return port.Stat(tuple(arguments[1:])), _existing_count


def type_of(arguments: Sequence[bytes]) -> Direct | None:
    """TYPE."""
    return port.Stat((arguments[1],)), _type


def expire(arguments: Sequence[bytes], *, unit_ms: int, is_relative: bool) -> Direct | None:
    """EXPIRE, PEXPIRE, EXPIREAT and PEXPIREAT, with one condition at most."""
    if len(arguments) > 4 or not _TIME.fullmatch(arguments[2]):
        return None
    key, ms = arguments[1], int(arguments[2]) * unit_ms
    if len(arguments) == 4:
        condition = _EXPIRE_CONDITIONS.get(arguments[3].upper())
        if condition is None:
            return None
        return (port.ExpireIf(key, ms, not is_relative, condition), plain)
    if is_relative and unit_ms == 1000:
        return vtp.Expire(key, ms // 1000), plain
    return vtp.Atomic((), (vtp.ExpireMs(key, ms, not is_relative),)), plain


def expiry(arguments: Sequence[bytes], *, unit_ms: int, is_relative: bool) -> Direct | None:
    """TTL and PTTL, which need no port command; EXPIRETIME and PEXPIRETIME."""
    command = vtp.Read((arguments[1],)) if is_relative else port.Stat((arguments[1],))
    return command, partial(_expiry, unit_ms, is_relative=is_relative)
