"""The frequent commands, each as one Vaylix command with exactly Redis's meaning.

Only arguments that are plainly valid are taken. All others are left to the table of commands, which
knows Redis's errors. `_native.pyx` does the same for most of these commands, without objects.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, TypeAlias

import vaylix_protocol as vtp
from vaylix_resp._wire.values import OK, Value, error_of

# Turns a reply that is no error into Redis's.
Shape: TypeAlias = Callable[[vtp.Reply], Value]
Direct: TypeAlias = tuple[vtp.Command, Shape]
DirectPart: TypeAlias = tuple[vtp.AtomicPart, Shape]

# With these digits no expiry overflows, in seconds or in milliseconds, nor does a negated delta.
_TIME: Final = re.compile(rb"[1-9][0-9]{0,14}")
_DELTA: Final = re.compile(rb"0|-?[1-9][0-9]{0,17}")
_I64_MAX: Final = 2**63 - 1
_UNITS: Final = {b"EX": vtp.TimeUnit.SECONDS, b"PX": vtp.TimeUnit.MILLISECONDS}
_CONDITIONS: Final = {b"NX": vtp.SetCondition.NX, b"XX": vtp.SetCondition.XX}


def direct(arguments: list[bytes]) -> Direct | None:
    """Return the Vaylix command for a Redis command, and the shape of its reply; or None."""
    known = _COMMANDS.get(arguments[0].upper())
    if known is None:
        return None
    operands_min, operands_max, translate = known
    if not operands_min <= len(arguments) - 1 <= operands_max:
        return None
    return translate(*arguments[1:])


def direct_part(arguments: list[bytes]) -> DirectPart | None:
    """Do the same for a command within an ATOMIC."""
    command, shape = direct(arguments) or (None, plain)
    if isinstance(command, vtp.Atomic):
        return None if command.guards else (command.commands[0], shape)
    return (command, shape) if isinstance(command, vtp.AtomicPart) else None


def value_of(reply: vtp.Reply, shape: Shape) -> Value:
    """Return Redis's reply for that of the server."""
    return error_of(reply) if isinstance(reply, vtp.ErrorReply) else shape(reply)


def plain(reply: vtp.Reply) -> Value:
    """Return the reply as it is, with 0 and 1 for a boolean, and an ATOMIC's only result."""
    if isinstance(reply, vtp.Value):
        return reply.data
    if isinstance(reply, vtp.Ok):
        return OK
    if isinstance(reply, vtp.NotFound):
        return None
    if isinstance(reply, vtp.Strings):
        return list(reply.values)
    if isinstance(reply, vtp.AtomicResult):
        return plain(reply.results[0]) if reply.succeeded else 0
    assert isinstance(reply, vtp.Bool | vtp.CountReply | vtp.Sum), reply
    return int(reply.value)


def ok_or_null(reply: vtp.Reply) -> Value:
    """Return the reply of a SET with a condition."""
    assert isinstance(reply, vtp.Bool), reply
    return OK if reply.value else None


def milliseconds_left(reply: vtp.Reply) -> int:
    """Return the reply of PTTL."""
    assert isinstance(reply, vtp.Items), reply
    (item,) = reply.items
    if item.value is None:
        return -2
    return min(item.expires_at_ms - reply.now_ms, _I64_MAX) if item.expires_at_ms else -1


def seconds_left(reply: vtp.Reply) -> int:
    """Return the reply of TTL, which Redis rounds to the nearest second."""
    left = milliseconds_left(reply)
    return left if left < 0 else (left + 500) // 1000


def _expiration(unit: bytes, amount: bytes) -> vtp.Expiration | None:
    if unit not in _UNITS or not _TIME.fullmatch(amount):
        return None
    return vtp.Expiration(_UNITS[unit], int(amount))


def _set(key: bytes, value: bytes, *options: bytes) -> Direct | None:
    condition, expiration, keeps_ttl, returns = vtp.SetCondition.NONE, None, False, False
    words = map(bytes.upper, options)
    for word in words:
        if word in _CONDITIONS and not condition:
            condition = _CONDITIONS[word]
        elif word == b"GET" and not returns:
            returns = True
        elif keeps_ttl or expiration is not None:
            return None
        elif word == b"KEEPTTL":
            keeps_ttl = True
        elif (expiration := _expiration(word, next(words, b""))) is None:
            return None
    shape = ok_or_null if condition and not returns else plain
    return vtp.Set(key, value, condition, expiration, keeps_ttl, returns), shape


def _getex(key: bytes, *options: bytes) -> Direct | None:
    if len(options) == 1:
        return (vtp.GetEx(key, None, True), plain) if options[0].upper() == b"PERSIST" else None  # noqa: FBT003
    expiration = _expiration(options[0].upper(), options[1])
    return None if expiration is None else (vtp.GetEx(key, expiration), plain)


def _mset(*operands: bytes) -> Direct | None:
    if len(operands) % 2:
        return None
    return vtp.MSet(tuple(zip(operands[::2], operands[1::2], strict=True))), plain


def _add(key: bytes, delta: bytes, sign: int) -> Direct | None:
    return (vtp.Add(key, sign * int(delta)), plain) if _DELTA.fullmatch(delta) else None


def _expire(key: bytes, seconds: bytes) -> Direct | None:
    return (vtp.Expire(key, int(seconds)), plain) if _TIME.fullmatch(seconds) else None


def _expire_ms(key: bytes, amount: bytes, unit_ms: int, *, is_absolute: bool) -> Direct | None:
    if not _TIME.fullmatch(amount):
        return None
    return vtp.Atomic((), (vtp.ExpireMs(key, int(amount) * unit_ms, is_absolute),)), plain


def _delete_if_equal(key: bytes, value: bytes) -> Direct:
    return vtp.Atomic((vtp.ValueGuard(key, value),), (vtp.Del((key,)),)), plain


# A list of the protocol holds no more.
_MANY: Final = 65_535
# The least and the most operands, and the translation.
_COMMANDS: Final[dict[bytes, tuple[int, int, Callable[..., Direct | None]]]] = {
    b"GET": (1, 1, lambda key: (vtp.Get(key), plain)),
    b"SET": (2, 6, _set),
    b"SETEX": (3, 3, lambda key, seconds, value: _set(key, value, b"EX", seconds)),
    b"PSETEX": (3, 3, lambda key, ms, value: _set(key, value, b"PX", ms)),
    b"SETNX": (2, 2, lambda key, value: (vtp.SetNx(key, value), plain)),
    b"GETSET": (2, 2, lambda key, value: _set(key, value, b"GET")),
    b"GETDEL": (1, 1, lambda key: (vtp.GetDel(key), plain)),
    b"GETEX": (2, 3, _getex),
    b"MGET": (1, _MANY, lambda *keys: (vtp.MGet(keys), plain)),
    b"MSET": (2, _MANY, _mset),
    b"DEL": (1, _MANY, lambda *keys: (vtp.Del(keys), plain)),
    b"UNLINK": (1, _MANY, lambda *keys: (vtp.Del(keys), plain)),
    b"EXISTS": (1, 1, lambda key: (vtp.Exists(key), plain)),
    b"INCR": (1, 1, lambda key: (vtp.Add(key, 1), plain)),
    b"DECR": (1, 1, lambda key: (vtp.Add(key, -1), plain)),
    b"INCRBY": (2, 2, lambda key, delta: _add(key, delta, 1)),
    b"DECRBY": (2, 2, lambda key, delta: _add(key, delta, -1)),
    b"EXPIRE": (2, 2, _expire),
    b"PEXPIRE": (2, 2, lambda key, ms: _expire_ms(key, ms, 1, is_absolute=False)),
    b"EXPIREAT": (2, 2, lambda key, at: _expire_ms(key, at, 1000, is_absolute=True)),
    b"PEXPIREAT": (2, 2, lambda key, at: _expire_ms(key, at, 1, is_absolute=True)),
    b"PERSIST": (1, 1, lambda key: (vtp.Persist(key), plain)),
    b"TTL": (1, 1, lambda key: (vtp.Read((key,)), seconds_left)),
    b"PTTL": (1, 1, lambda key: (vtp.Read((key,)), milliseconds_left)),
    b"DELIFEQ": (2, 2, _delete_if_equal),
}
