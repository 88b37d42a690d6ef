"""Commands about keys. Each can also be queued in a transaction.

Keys are text: `str`, or `bytes` that hold UTF-8. Values are opaque: `bytes`, or `str` which is
sent as UTF-8; they come back as `bytes`. A lifetime is a number of seconds (in `px`, of
milliseconds), whole or not, or a `timedelta`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_client import _call as reply
from vaylix_client._base.arguments import (
    Key,
    Lifetime,
    Value,
    expiration_of,
    in_range,
    lifetime_ms,
    to_bytes,
    whole_number,
)
from vaylix_client._call import Call, Missing, Page, call_of
from vaylix_client._commands.atomic import ONCE_SECONDS, ExpireCall, once_call, once_of
from vaylix_client._commands.command import command
from vaylix_client.errors import option_conflict
from vaylix_protocol import (
    Add,
    Clear,
    Count,
    DbSize,
    Decr,
    Del,
    Exists,
    Expiration,
    Expire,
    ExpireMs,
    Get,
    GetDel,
    GetEx,
    Incr,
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

__all__ = ["DataCommands", "Key", "Value"]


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
    return Set(
        to_bytes(key), to_bytes(value), condition, expiration, keep_ttl, return_previous, if_version
    )


class DataCommands:
    """One method per data command; the object that executes it decides the form of the result."""

    __slots__ = ()

    @command
    @staticmethod
    def ping(message: str | None = None) -> Call[str]:
        """Return `message`, or `PONG`."""
        return call_of(Ping(None if message is None else to_bytes(message)), reply.text)

    @command
    @staticmethod
    def get(key: Key) -> Call[bytes | None]:
        """Return the value of `key`, or `None` if there is none."""
        return call_of(Get(to_bytes(key)), reply.optional_value)

    @command
    @staticmethod
    def getdel(key: Key) -> Call[bytes | None]:
        """Delete `key` and return the value that it had, or `None`."""
        return call_of(GetDel(to_bytes(key)), reply.optional_value)

    @command
    @staticmethod
    def getex(
        key: Key, *, ex: Lifetime | None = None, px: Lifetime | None = None, persist: bool = False
    ) -> Call[bytes | None]:
        """Return the value of `key`, and let it expire in `ex` seconds or `px` milliseconds.

        `persist` takes its expiry away instead. Without options this is `get`.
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
        """Write `value`. An expiry that `key` has is dropped unless `keep_ttl` is true.

        It expires in `ex` seconds or `px` milliseconds; 0 leaves no key behind.
        """
        return call_of(_set(key, value, ex=ex, px=px, keep_ttl=keep_ttl), reply.nothing)

    @command
    @staticmethod
    def set_if_absent(
        key: Key, value: Value, *, ex: Lifetime | None = None, px: Lifetime | None = None
    ) -> Call[bool]:
        """SET NX: write only if there is no `key`. Return whether it was written."""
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
        """SET XX: write only if `key` exists. Return whether it was written."""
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
        """SET IF VERSION: write only if `key` exists in `version`. Return whether it was written.

        A new key has version 1 and every write adds 1, so a version can recur after a delete.
        `update` and `check` of a transaction compare revisions, which never recur.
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
        """SET GET: write if the condition holds, and return the value before, or `None`.

        The result does not tell whether the condition held.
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
        """Write only if there is no `key`. Return whether it was written."""
        return call_of(SetNx(to_bytes(key), to_bytes(value)), reply.flag)

    @command
    @staticmethod
    def mget(*keys: Key) -> Call[list[bytes | None]]:
        """Return one value, or `None`, for each key in order."""
        return call_of(MGet(tuple(map(to_bytes, keys))), reply.values)

    @command
    @staticmethod
    def set_typed(key: Key, value: bytes, kind: int, *, keep_ttl: bool = False) -> Call[None]:
        """Store a hash, given as `value` and `kind` of an `Item`.

        It does not expire, unless `keep_ttl` keeps the expiry of the key.
        """
        kind = in_range("kind", kind, 0xFFFF)
        request = SetTyped(to_bytes(key), to_bytes(value), kind, None if keep_ttl else 0)
        return call_of(request, reply.nothing)

    @command
    @staticmethod
    def mset(pairs: Mapping[str, Value]) -> Call[None]:
        """Write all pairs, atomically. Expiries of the keys are dropped."""
        return call_of(
            MSet(tuple((to_bytes(key), to_bytes(value)) for key, value in pairs.items())),
            reply.nothing,
        )

    @command
    @staticmethod
    def delete(*keys: Key) -> Call[int]:
        """DEL: delete keys. Return how many there were."""
        return call_of(Del(tuple(map(to_bytes, keys))), reply.count)

    @command
    @staticmethod
    def exists(key: Key) -> Call[bool]:
        """Return whether `key` exists."""
        return call_of(Exists(to_bytes(key)), reply.flag)

    @command
    @staticmethod
    def incr(key: Key) -> Call[int]:
        """Add 1 to the decimal number at `key` (0 if absent), drop its expiry, return the sum.

        Raise `InvalidIntegerError` or `NumericOverflowError`.
        """
        return call_of(Incr(to_bytes(key)), reply.integer)

    @command
    @staticmethod
    def decr(key: Key) -> Call[int]:
        """Subtract 1; otherwise like `incr`."""
        return call_of(Decr(to_bytes(key)), reply.integer)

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
        """Add `delta` to the decimal number at `key` (0 if absent), and keep its expiry.

        `ex` or `px` applies only if the key has no expiry yet. Raise `InvalidIntegerError` or
        `NumericOverflowError`.

        With `once` the outcome is recorded under that key for `once_ttl`, and the same call again
        only returns it. A client or pool then repeats the call after an unknown outcome, for half
        of `once_ttl`: 30 minutes by default. `once_timeout` ends the whole call earlier. Raise
        `OnceKeyInUseError` if the key `once` belongs to another request.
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
        """Let `key` expire in `seconds`; 0 deletes it. Return whether the key exists.

        EXPIRE takes whole seconds, so any other lifetime is sent as GETEX.
        """
        name = to_bytes(key)
        if isinstance(seconds, int):
            return call_of(Expire(name, in_range("seconds", seconds)), reply.flag)
        ms = lifetime_ms(seconds)
        if ms % 1000 == 0:
            return call_of(Expire(name, ms // 1000), reply.flag)
        request = GetEx(name, Expiration(TimeUnit.MILLISECONDS, ms), persist=False)
        return ExpireCall(request, reply.existed, part=ExpireMs(name, ms))

    @command
    @staticmethod
    def ttl(key: Key) -> Call[int | Missing | None]:
        """Return the seconds that `key` has left, rounded up.

        `None` means that it does not expire, `MISSING` that there is no such key.
        """
        return call_of(Ttl(to_bytes(key)), reply.remaining_seconds)

    @command
    @staticmethod
    def persist(key: Key) -> Call[bool]:
        """Take the expiry of `key` away. Return whether there was one."""
        return call_of(Persist(to_bytes(key)), reply.flag)

    @command
    @staticmethod
    def rename(source: Key, destination: Key) -> Call[bool]:
        """Move value and expiry, replacing `destination`. Return whether `source` existed."""
        return call_of(Rename(to_bytes(source), to_bytes(destination)), reply.flag)

    @command
    @staticmethod
    def renamenx(source: Key, destination: Key) -> Call[bool]:
        """Like `rename`, but only if there is no `destination`. Return whether it was moved."""
        return call_of(RenameNx(to_bytes(source), to_bytes(destination)), reply.flag)

    @command
    @staticmethod
    def scan_page(
        cursor: int = 0, *, pattern: str | None = None, count: int | None = None
    ) -> Call[Page]:
        """Return one page of keys; `scan()` of a client iterates over all of them.

        `pattern`: `*` any run of characters, `?` one. `count` (0 to 65535) is a hint.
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
        """LIST: return all keys and values. Everything travels in one message; see `scan`."""
        return call_of(List(), reply.entries)

    @command
    @staticmethod
    def clear() -> Call[None]:
        """Delete all keys."""
        return call_of(Clear(), reply.nothing)
