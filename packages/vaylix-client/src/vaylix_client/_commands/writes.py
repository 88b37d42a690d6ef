"""Writes that repeat themselves: after a conflict, or after an unknown outcome. Pure.

An unknown outcome is settled only by an answer to the same request. Whatever else ends the
attempts, the caller gets `OutcomeUnknownError`: the first one may have been applied.
"""

from __future__ import annotations

from collections.abc import Coroutine
from math import inf
from typing import TYPE_CHECKING, Final, TypeVar

from vaylix_client._base.arguments import positive_lifetime_ms, to_bytes, value_bytes
from vaylix_client._call import MISSING, Call, Missing
from vaylix_client._commands.atomic import OnceCall, OnceKey, atomic_call, conflict
from vaylix_client._commands.read_commands import ReadCommands
from vaylix_client._connection.session import not_sent_after
from vaylix_client._connection.steps import Pause, is_transient, send
from vaylix_client._item import Item
from vaylix_client.errors import (
    ClientError,
    ConflictError,
    NotSentError,
    OutcomeUnknownError,
    wrong_kind,
)
from vaylix_protocol import Atomic, Del, Expiration, RevisionGuard, Set, TimeUnit
from vaylix_protocol import Item as WireItem

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client._base.arguments import Key, Lifetime, Value
    from vaylix_client._connection.steps import Runtime, Steps
    from vaylix_protocol import AtomicResult


T = TypeVar("T")

_UNSENT_RETRIES_MAX: Final = 3
_CONFLICT_PAUSE_SECONDS_MIN: Final = 0.002
_CONFLICT_DOUBLINGS_MAX: Final = 8
_USE_ONCE: Final = "with a `once` key the outcome is certain"


def exactly_once(runtime: Runtime, call: OnceCall[T], deadline: float = inf) -> Steps[T]:
    """Send a call with a once key until its outcome is known, or its time is over."""
    deadline = min(deadline, runtime.now() + call.timeout_seconds)
    ends_at = runtime.boot_time() + min(call.retry_seconds, deadline - runtime.now())
    attempt = Call(call.command, call.decode)
    try:
        return (yield from _send_again_if_unsent(runtime, attempt, deadline))
    except OutcomeUnknownError as unknown:
        return (yield from _repeat(runtime, attempt, unknown, ends_at))


def checked(call: Call[AtomicResult]) -> Steps[AtomicResult]:
    """Send the ATOMIC of a transaction. Raise `ConflictError` if a guard fails."""
    result = yield from send(call)
    if result.succeeded:
        return result
    if not result.is_repeat:
        raise conflict(result)
    # The record of a once key holds no items.
    assert isinstance(call.command, Atomic)
    try:
        items = yield from send(ReadCommands.read_many(*(g.key for g in call.command.guards)))
    except ClientError as error:
        raise conflict(result) from error
    raise ConflictError.with_items(items)


def update(
    runtime: Runtime,
    key: Key,
    change: Callable[[bytes | None], Value | Missing],
    ex: Lifetime | None,
    once: OnceKey | None,
) -> Steps[Item]:
    """Read, change and write a key until no other write comes between; return the new item."""
    # No request outlasts `latest`, and no new round begins after `deadline`.
    latest = inf if once is None else runtime.now() + once.timeout_seconds
    name, deadline, conflicts = to_bytes(key), min(runtime.deadline(), latest), 0
    expiration = None
    if ex is not None:
        expiration = Expiration(TimeUnit.MILLISECONDS, positive_lifetime_ms(ex, "ex"))
    while True:
        item = yield from _read(runtime, name, deadline, latest)
        if item.kind:
            raise wrong_kind(item.key)
        write = _write_of(name, change(item.value), expiration)
        # A once key answers a request that has failed with that failure, even if the key is as
        # expected again. Naming the guard twice makes the next request a different one.
        copies = 1 if once is None else 1 + conflicts % 2
        guards = [RevisionGuard(name, item.revision, item.expires_at_ms)] * copies
        call = atomic_call(guards, [write], once)
        if isinstance(call, OnceCall):
            result: AtomicResult = yield from exactly_once(runtime, call, latest)
        else:
            try:
                result = yield from _send_again_if_unsent(runtime, call)
            except OutcomeUnknownError as unknown:
                return (yield from _settle_update(runtime, item, write, unknown))
        if result.succeeded:
            return _written(item, write, result)
        if runtime.now() >= deadline:
            raise conflict(result)
        longest = _CONFLICT_PAUSE_SECONDS_MIN * 2 ** min(conflicts, _CONFLICT_DOUBLINGS_MAX)
        conflicts += 1
        yield Pause(runtime.random() * longest)


def _write_of(key: bytes, returned: object, expiration: Expiration | None) -> Set | Del:
    if isinstance(returned, str | bytes | int):
        return Set(key, value_bytes(returned), expiration=expiration, keep_ttl=expiration is None)
    # Not `None`: a function that lacks its `return` must not delete data.
    if returned is MISSING:
        return Del((key,))
    if isinstance(returned, Coroutine):
        returned.close()
        raise TypeError("the change of update() must be a plain function, not async")
    raise TypeError(
        f"the change of update() must return str, bytes or int, not {type(returned).__name__}; "
        "return vaylix_client.MISSING to delete the key"
    )


def _settle_update(
    runtime: Runtime, item: Item, write: Set | Del, unknown: OutcomeUnknownError
) -> Steps[Item]:
    """Finish an update whose answer was lost, or raise if nothing can show whether it was applied.

    All attempts send the same write under the guard of one revision, which never comes back. So at
    most one of them is applied, however late it arrives.
    """
    if item.value is None:
        # A key can be created and deleted again, so this guard may hold twice.
        raise _still_unknown(unknown, f"the key was absent; {_USE_ONCE}") from None
    # A time of its own: waiting for the answer may have taken all that the update had.
    ends_at = runtime.boot_time() + (runtime.timeout_seconds or inf)
    name = item.guard.key
    while True:
        guard = RevisionGuard(name, item.revision, item.expires_at_ms)
        call = atomic_call([guard], [write])
        result = yield from _repeat(runtime, call, unknown, ends_at)
        if result.succeeded:
            return _written(item, write, result)
        if result.items[0].revision != item.revision:
            break
        # Only the expiry has changed.
        item = Item.of(result.items[0], result.now_ms)
    if isinstance(write, Set) and write.keep_ttl and write.value == item.value:
        # Applied or not, an update that changes nothing holds as of its read.
        return item
    why = f"the key has changed, perhaps by this update; {_USE_ONCE}"
    raise _still_unknown(unknown, why) from None


def _written(old: Item, write: Set | Del, result: AtomicResult) -> Item:
    if isinstance(write, Del):
        return Item(old.key, None, 0)
    expiration = write.expiration
    expires_at_ms = old.expires_at_ms if expiration is None else result.now_ms + expiration.amount
    new = WireItem(write.key, write.value, result.revision, expires_at_ms)
    return Item.of(new, result.now_ms)


def _send_again_if_unsent(runtime: Runtime, call: Call[T], latest: float = inf) -> Steps[T]:
    """Send a call, on the next connection if this one ends before the call has left."""
    for _ in range(_UNSENT_RETRIES_MAX):
        try:
            return (yield from send(call, latest))
        except NotSentError as error:
            if isinstance(error, TimeoutError) or runtime.is_closed():
                raise
    return (yield from send(call, latest))


def _read(runtime: Runtime, key: bytes, deadline: float, latest: float) -> Steps[Item]:
    """Read a key. A lost answer is not reported, since it would look like that of the write."""
    attempts = 0
    while True:
        try:
            return (yield from _send_again_if_unsent(runtime, ReadCommands.read(key), latest))
        except OutcomeUnknownError as error:
            if runtime.now() >= deadline or runtime.is_closed():
                raise not_sent_after(error) from error
        attempts += 1
        yield Pause(runtime.backoff(attempts))


def _repeat(
    runtime: Runtime, call: Call[T], unknown: OutcomeUnknownError, ends_at: float
) -> Steps[T]:
    """Send a call again until `ends_at`, a boot time: a once key expires during a suspend, too."""
    last: ClientError = unknown
    attempts = 0
    while is_transient(last) and not runtime.is_closed():
        attempts += 1
        yield Pause(max(0.0, min(runtime.backoff(attempts), ends_at - runtime.boot_time())))
        if (seconds := ends_at - runtime.boot_time()) <= 0:
            break
        try:
            return (yield from send(call, runtime.now() + seconds))
        except ClientError as error:
            last = error
    if last is unknown:
        raise unknown
    raise _still_unknown(unknown, f"repeating it ended with {last}") from last


def _still_unknown(unknown: OutcomeUnknownError, why: str) -> OutcomeUnknownError:
    error = OutcomeUnknownError(unknown.code, unknown.name, unknown.message)
    error.hint = why
    return error
