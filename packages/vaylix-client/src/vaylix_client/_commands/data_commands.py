"""Commands about keys. Each can also be queued in a transaction.

Keys are text: `str`, or `bytes` that hold UTF-8. Values are opaque: `bytes`, `str` which is sent
as UTF-8, or `int` which is sent as decimal digits; they come back as `bytes`.
A lifetime is a number of seconds (in `px`, of milliseconds), whole or not, or a `timedelta`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_client import _call as reply
from vaylix_client._base.arguments import (
    Key,
    Lifetime,
    Value,
    expiration_of,
    in_range,
    lifetime_ms,
    to_bytes,
    value_bytes,
    whole_number,
)
from vaylix_client._call import Call, Missing, Page, call_of
from vaylix_client._commands.atomic import ONCE_SECONDS, expire_call, once_call, once_of
from vaylix_client._commands.command import command
from vaylix_client.errors import option_conflict
from vaylix_protocol import (
    Add,
    Clear,
    Count,
    DbSize,
    Del,
    Exists,
    Expire,
    ExpireMs,
    Get,
    GetDel,
    GetEx,
    List,
    MGet,
    MSet,
    Persist,
    Ping,
    Rename,
    RenameNx,
    Scan,
    Set,
    SetCondition,
    SetNx,
    SetTyped,
    TimeUnit,
    Ttl,
)
from vaylix_protocol.grammar import Conflict

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_client._item import Sum

# The default page of `scan()`. With a server's default of 10, round trips would take all the time.
SCAN_KEYS: Final = 4000


def _set(
    key: Key,
    value: Value,
    condition: SetCondition = SetCondition.NONE,
    *,
    ex: Lifetime | None,
    px: Lifetime | None,
    keep_ttl: bool,
    return_previous: bool = False,
    if_version: int | None = None,
) -> Set:
    expiration = expiration_of("set", ex, px)
    if keep_ttl and expiration is not None:
        raise option_conflict("set", Conflict.KEEPTTL_WITH_EXPIRATION)
    if if_version is not None and condition is not SetCondition.NONE:
        raise option_conflict("set", Conflict.VERSION_WITH_CONDITION)
    if if_version is not None:
        in_range("version", if_version)
    name, data = to_bytes(key), value_bytes(value)
    return Set(name, data, condition, expiration, keep_ttl, return_previous, if_version)


class DataCommands:
    """One method per data command; the object that executes it decides the form of the result."""

    __slots__ = ()

    @command
    @staticmethod
    def ping(message: str | None = None) -> Call[str]:
        """Check that the server answers. Return `message`, or `"PONG"` if none is given."""
        return call_of(Ping(None if message is None else to_bytes(message)), reply.text)

    @command
    @staticmethod
    def get(key: Key) -> Call[bytes | None]:
        """Return the value of `key`, or `None` if there is none."""
        return call_of(Get(to_bytes(key)), reply.optional_value)

    @command
    @staticmethod
    def getdel(key: Key) -> Call[bytes | None]:
        """Delete `key` and return the value that it had, or `None` if it was absent."""
        return call_of(GetDel(to_bytes(key)), reply.optional_value)

    @command
    @staticmethod
    def getex(
        key: Key, *, ex: Lifetime | None = None, px: Lifetime | None = None, persist: bool = False
    ) -> Call[bytes | None]:
        """Return the value of `key`, or `None` if it is absent, and change the key's expiry.

        The key expires in `ex` seconds or `px` milliseconds. With `persist`, it no longer expires.
        Without any of the three, the expiry stays as it is.
        """
        expiration = expiration_of("getex", ex, px)
        if persist and expiration is not None:
            raise option_conflict("getex", Conflict.PERSIST_WITH_EXPIRATION)
        return call_of(GetEx(to_bytes(key), expiration, persist), reply.optional_value)

    @command
    @staticmethod
    def set(
        key: Key,
        value: Value,
        *,
        ex: Lifetime | None = None,
        px: Lifetime | None = None,
        keep_ttl: bool = False,
    ) -> Call[None]:
        """Store `value` under `key`, replacing any earlier value.

        The key expires in `ex` seconds or `px` milliseconds; with 0, it is gone at once. With
        `keep_ttl`, the key keeps its present expiry. Give at most one of the three. Without any,
        the key does not expire, even if it had an expiry before.
        """
        return call_of(_set(key, value, ex=ex, px=px, keep_ttl=keep_ttl), reply.nothing)

    @command
    @staticmethod
    def set_if_absent(
        key: Key, value: Value, *, ex: Lifetime | None = None, px: Lifetime | None = None
    ) -> Call[bool]:
        """Store `value` only if `key` is absent (SET NX). Return whether it was stored.

        The new key expires in `ex` seconds or `px` milliseconds, or without either never.
        """
        return call_of(
            _set(key, value, SetCondition.NX, ex=ex, px=px, keep_ttl=False),
            reply.flag,
        )

    @command
    @staticmethod
    def set_if_present(
        key: Key,
        value: Value,
        *,
        ex: Lifetime | None = None,
        px: Lifetime | None = None,
        keep_ttl: bool = False,
    ) -> Call[bool]:
        """Store `value` only if `key` exists (SET XX). Return whether it was stored.

        `ex`, `px` and `keep_ttl` decide the expiry, as in `set`.
        """
        return call_of(
            _set(key, value, SetCondition.XX, ex=ex, px=px, keep_ttl=keep_ttl), reply.flag
        )

    @command
    @staticmethod
    def set_if_version(
        key: Key,
        value: Value,
        version: int,
        *,
        ex: Lifetime | None = None,
        px: Lifetime | None = None,
        keep_ttl: bool = False,
    ) -> Call[bool]:
        """Store `value` only if `key` has this `version`. Return whether it was stored.

        The command is SET IF VERSION. `ex`, `px` and `keep_ttl` decide the expiry, as in `set`.

        A new key has version 1, and each further value adds 1. A deleted key begins at 1 again, so
        an equal version does not prove that the key is unchanged. For that, use the client's
        `update` or a transaction's `check`: they compare `Item.revision`, which never recurs.
        """
        return call_of(
            _set(key, value, ex=ex, px=px, keep_ttl=keep_ttl, if_version=version), reply.flag
        )

    @command
    @staticmethod
    def set_and_get(
        key: Key,
        value: Value,
        condition: SetCondition = SetCondition.NONE,
        *,
        if_version: int | None = None,
        ex: Lifetime | None = None,
        px: Lifetime | None = None,
        keep_ttl: bool = False,
    ) -> Call[bytes | None]:
        """Store `value`, and return the previous value, or `None` if `key` was absent (SET GET).

        With the `condition` `NX`, the server writes only if the key is absent, and with `XX` only
        if it exists. With `if_version` instead, it writes only if the key has that version; see
        `set_if_version`. The previous value is returned whether or not the server has written.
        `ex`, `px` and `keep_ttl` decide the expiry, as in `set`.
        """
        request = _set(
            key,
            value,
            condition,
            ex=ex,
            px=px,
            keep_ttl=keep_ttl,
            return_previous=True,
            if_version=if_version,
        )
        return call_of(request, reply.optional_value)

    @command
    @staticmethod
    def setnx(key: Key, value: Value) -> Call[bool]:
        """Store `value` only if `key` is absent. Return whether it was stored."""
        return call_of(SetNx(to_bytes(key), value_bytes(value)), reply.flag)

    @command
    @staticmethod
    def mget(*keys: Key) -> Call[list[bytes | None]]:
        """Return the value of each key in the given order, with `None` for an absent key.

        As in Redis, a hash gives `None`, too. The client's `read_many` tells the two apart.
        """
        return call_of(MGet(tuple(map(to_bytes, keys))), reply.values)

    @command
    @staticmethod
    def set_typed(key: Key, value: bytes, kind: int, *, keep_ttl: bool = False) -> Call[None]:
        """Store an encoded Redis hash under `key`.

        `value` is the encoded hash, and `kind` is the number of its data type. Take both from an
        `Item` that a client with `kinds=True` has read; `vaylix_protocol.hashes` decodes and
        encodes the value. The key loses its expiry, unless `keep_ttl` is true.
        """
        kind = in_range("kind", kind, 0xFFFF)
        request = SetTyped(to_bytes(key), to_bytes(value), kind, None if keep_ttl else 0)
        return call_of(request, reply.nothing)

    @command
    @staticmethod
    def mset(pairs: Mapping[str, Value]) -> Call[None]:
        """Store each value of `pairs` under its key, atomically. The keys lose their expiries."""
        return call_of(
            MSet(tuple((to_bytes(key), value_bytes(value)) for key, value in pairs.items())),
            reply.nothing,
        )

    @command
    @staticmethod
    def delete(*keys: Key) -> Call[int]:
        """Delete the keys (DEL). Return how many of them existed."""
        return call_of(Del(tuple(map(to_bytes, keys))), reply.count)

    @command
    @staticmethod
    def exists(key: Key) -> Call[bool]:
        """Return whether `key` exists."""
        return call_of(Exists(to_bytes(key)), reply.flag)

    @command
    @staticmethod
    def incr(key: Key) -> Call[int]:
        """Add 1 to the decimal integer at `key`, and return the sum. The key keeps its expiry.

        An absent key counts as 0. Raise `InvalidIntegerError` if the value is not an integer, and
        `NumericOverflowError` if the sum does not fit into a signed 64-bit integer.
        """
        return call_of(Add(to_bytes(key), 1), reply.counter)

    @command
    @staticmethod
    def decr(key: Key) -> Call[int]:
        """Subtract 1 from the integer at `key`, and return the result. See `incr` for the rules."""
        return call_of(Add(to_bytes(key), -1), reply.counter)

    @command
    @staticmethod
    def add(
        key: Key,
        delta: int = 1,
        *,
        ex: Lifetime | None = None,
        px: Lifetime | None = None,
        once: Key | None = None,
        once_ttl: Lifetime = ONCE_SECONDS,
        once_timeout: Lifetime | None = None,
    ) -> Call[Sum]:
        """Add `delta` to the decimal integer at `key`. Return the sum and the key's time to live.

        An absent key counts as 0. A key that has an expiry keeps it. Any other key expires in `ex`
        seconds or `px` milliseconds, if one is given. Raise `InvalidIntegerError` if the value is
        not an integer, and `NumericOverflowError` if the sum does not fit into a signed 64-bit
        integer.

        `once` makes the call safe to repeat. It names the once key under which the server records
        the result for `once_ttl` seconds. During that time, an identical call by the same user
        returns the recorded result and adds nothing. Raise `OnceKeyInUseError` if the once key
        holds the record of a different request, or another value.

        If the answer to a call with `once` is lost, the client or pool repeats the call for up to
        half of `once_ttl` (30 minutes by default), and then raises `OutcomeUnknownError`.
        `once_timeout` sets a shorter limit, in seconds, for the call with all its repeats.
        """
        expiration = expiration_of("add", ex, px)
        ttl_ms = None if expiration is None else expiration.amount
        if expiration is not None and expiration.unit is TimeUnit.SECONDS:
            ttl_ms = lifetime_ms(expiration.amount)
        amount = in_range("delta", whole_number("delta", delta), 2**63 - 1, -(2**63))
        request = Add(to_bytes(key), amount, ttl_ms)
        record = once_of(once, once_ttl, once_timeout)
        if record is None:
            return call_of(request, reply.total)
        return once_call(request, reply.total, record)

    @command
    @staticmethod
    def expire(key: Key, seconds: Lifetime) -> Call[bool]:
        """Let `key` expire in `seconds`; 0 deletes it. Return whether the key existed."""
        name = to_bytes(key)
        if isinstance(seconds, int):
            return call_of(Expire(name, in_range("seconds", seconds)), reply.flag)
        ms = lifetime_ms(seconds)
        if ms % 1000 == 0:
            return call_of(Expire(name, ms // 1000), reply.flag)
        return expire_call(ExpireMs(name, ms))

    @command
    @staticmethod
    def ttl(key: Key) -> Call[int | Missing | None]:
        """Return the seconds until `key` expires, rounded up.

        Return `None` if the key does not expire, and `vaylix_client.MISSING` if it is absent.
        """
        return call_of(Ttl(to_bytes(key)), reply.remaining_seconds)

    @command
    @staticmethod
    def persist(key: Key) -> Call[bool]:
        """Remove the expiry of `key`. Return whether the key had one."""
        return call_of(Persist(to_bytes(key)), reply.flag)

    @command
    @staticmethod
    def rename(source: Key, destination: Key) -> Call[bool]:
        """Rename the key `source` to `destination`. Return whether `source` existed.

        The key keeps its value and expiry. An existing `destination` is replaced.
        """
        return call_of(Rename(to_bytes(source), to_bytes(destination)), reply.flag)

    @command
    @staticmethod
    def renamenx(source: Key, destination: Key) -> Call[bool]:
        """Like `rename`, but only if `destination` is absent. Return whether it has renamed."""
        return call_of(RenameNx(to_bytes(source), to_bytes(destination)), reply.flag)

    @command
    @staticmethod
    def scan_page(
        cursor: int = 0, *, pattern: str | None = None, count: int | None = None
    ) -> Call[Page]:
        """Return one page of key names. The client's `scan()` iterates over all pages.

        Begin with `cursor` 0, and continue with the `cursor` of each page until that is 0. Only
        keys that match `pattern` are returned; in it, `*` stands for any characters and `?` for
        one. `count` (0 to 65535, by default 10) is a hint for the number of keys: a page may have
        more or fewer, and may be empty before the end.
        """
        in_range("cursor", cursor)
        if count is not None:
            in_range("count", count, maximum=0xFFFF)
        return call_of(Scan(cursor, pattern, count), reply.page)

    @command
    @staticmethod
    def dbsize() -> Call[int]:
        """Return the number of keys."""
        return call_of(DbSize(), reply.count)

    @command
    @staticmethod
    def count() -> Call[int]:
        """Return the number of keys (the same as `dbsize`)."""
        return call_of(Count(), reply.count)

    @command
    @staticmethod
    def list_all() -> Call[dict[str, bytes]]:
        """Return all keys with their values (LIST), except hashes, which `read_prefix` includes.

        They must fit into one reply of the server. For more keys, use `scan`.
        """
        return call_of(List(), reply.entries)

    @command
    @staticmethod
    def clear() -> Call[None]:
        """Delete all keys."""
        return call_of(Clear(), reply.nothing)
