"""Writes of a store that belong together, and what failures of commands mean."""

from __future__ import annotations

from contextvars import ContextVar
from threading import get_ident
from typing import TYPE_CHECKING, Final, Self, TypeAlias
from weakref import ref

from vaylix_storage.commands import (
    Clear,
    Del,
    Expire,
    Persist,
    Rename,
    RevisionGuard,
    SetCondition,
)
from vaylix_storage.errors import (
    BatchError,
    IntegerOverflowError,
    NotAnIntegerError,
    StorageError,
)
from vaylix_storage.keyspace._results import Answer, FailureCode, Sum
from vaylix_storage.store._arguments import add_command, check_bytes, check_number, set_command
from vaylix_storage.store._items import StoreItem, StoreSum

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import TracebackType

    from vaylix_storage.commands import SimpleCommand
    from vaylix_storage.keyspace._results import CommandFailure, SimpleResult
    from vaylix_storage.store._lock import CallLock


Results: TypeAlias = "tuple[SimpleResult | StoreSum, ...]"
_CarryOut: TypeAlias = (
    "Callable[[tuple[RevisionGuard, ...], tuple[SimpleCommand, ...]], tuple[SimpleResult, ...]]"
)


def failure_of(failure: CommandFailure) -> StorageError:
    """Return the error to raise for a command that was refused."""
    if failure.code is FailureCode.NUMERIC_OVERFLOW:
        return IntegerOverflowError(failure.message)
    assert failure.code is FailureCode.NOT_AN_INTEGER
    return NotAnIntegerError(failure.message)


class StoreBatch:
    """Writes that are carried out together or not at all; `Store.batch` makes one.

    The methods take the arguments of those of `Store`. After the `with` block, `results` has one
    answer for each write: what the method of `Store` would have returned, or True for `clear`.

    A batch serves one `with` block, in the thread that enters it. A write outside the block or from
    another thread raises BatchError. So does nesting two batches of one store, since it would be
    unclear which writes belong together.
    """

    __slots__ = (
        "__weakref__",
        "_carry_out",
        "_commands",
        "_counters",
        "_guards",
        "_lock",
        "_results",
        "_thread_id",
    )

    def __init__(self, lock: CallLock, carry_out: _CarryOut) -> None:
        """Use `Store.batch`; `lock` is that of the store."""
        self._lock = lock
        self._carry_out = carry_out
        self._results: Results = ()
        self._guards: list[RevisionGuard] = []
        # The positions of `incr` and `decr`, whose answer is the number alone.
        self._counters: set[int] = set()
        self._thread_id = 0
        # None before and after the block.
        self._commands: list[SimpleCommand] | None = None

    @property
    def results(self) -> Results:
        """The answers to the writes; empty unless all have been carried out."""
        return self._results

    def __enter__(self) -> Self:
        if self._thread_id:
            if self._commands is None:
                raise _over()
            raise BatchError(
                "the batch has begun already",
                remedy="enter each batch once: `Store.batch` makes one",
            )
        others = [batch for batch in (known() for known in _BATCHES.get()) if batch is not None]
        others = [batch for batch in others if batch._is_open]  # noqa: SLF001 - as self
        if any(batch._lock is self._lock for batch in others):  # noqa: SLF001 - as self
            raise BatchError(
                "the block is inside of another batch of this store",
                remedy="add the writes to that one, or end it before",
            )
        thread_id = get_ident()
        inside: list[StoreBatch] = [*others, self]
        _BATCHES.set(tuple(ref(batch) for batch in inside))
        # Last, without a call between: an interrupt before leaves a batch that has not begun.
        self._thread_id = thread_id
        self._commands = []
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        commands, self._commands = self._commands, None
        if kind is not None or commands is None or not (commands or self._guards):
            return
        if get_ident() != self._thread_id:
            raise _elsewhere()
        results = self._carry_out(tuple(self._guards), tuple(commands))
        self._results = tuple(map(self._answer, range(len(results)), results))

    def _answer(self, position: int, result: SimpleResult) -> SimpleResult | StoreSum:
        """Return the result of a write as the method of `Store` would."""
        if not isinstance(result, Sum):
            return True if result is Answer.OK else result
        return result.value if position in self._counters else StoreSum(result.value, result.ttl_ms)

    @property
    def _is_open(self) -> bool:
        return self._commands is not None

    def _add(self, command: SimpleCommand) -> None:
        self._open_commands().append(command)

    def _count(self, key: bytes, delta: int) -> None:
        command, commands = add_command(key, delta, None), self._open_commands()
        self._counters.add(len(commands))
        commands.append(command)

    def _open_commands(self) -> list[SimpleCommand]:
        """Return the writes so far; raise unless this is the block of the batch."""
        self._lock.check()
        if self._commands is None:
            raise _over() if self._thread_id else _not_begun()
        if get_ident() != self._thread_id:
            raise _elsewhere()
        return self._commands

    def check(self, item: StoreItem) -> None:
        """Carry out the batch only if the key is unchanged since `Store.read` returned `item`.

        The key must have the same revision, or still be absent if it was absent. Otherwise the end
        of the block raises ConflictError. All checks come before all writes, and have no entry in
        `results`. A change of the time to live is no conflict.
        """
        if type(item) is not StoreItem:
            raise TypeError(f"a check takes what `Store.read` returns, not {type(item).__name__}")
        check_bytes(item.key)
        check_number("revision", item.revision)
        self._open_commands()
        self._guards.append(RevisionGuard(item.key, item.revision))

    def set(
        self,
        key: bytes,
        value: bytes | int,
        *,
        ttl_ms: int | None = None,
        condition: SetCondition = SetCondition.NONE,
        keep_ttl: bool = False,
        if_version: int | None = None,
    ) -> None:
        """Write a value. If its condition fails, the other writes are still carried out."""
        self._add(
            set_command(
                key,
                value,
                ttl_ms=ttl_ms,
                condition=condition,
                keep_ttl=keep_ttl,
                if_version=if_version,
            )
        )

    def delete(self, *keys: bytes) -> None:
        """Remove keys."""
        check_bytes(*keys)
        self._add(Del(keys))

    def incr(self, key: bytes) -> None:
        """Add one to a decimal number; if that fails, nothing of the batch is done."""
        self._count(key, 1)

    def decr(self, key: bytes) -> None:
        """Subtract one, as `incr` adds one."""
        self._count(key, -1)

    def add(self, key: bytes, delta: int, *, ttl_ms: int | None = None) -> None:
        """Add to a decimal number; if that fails, nothing of the batch is done."""
        self._add(add_command(key, delta, ttl_ms))

    def expire(self, key: bytes, ttl_ms: int) -> None:
        """Set the time to live of a key."""
        check_bytes(key)
        check_number("ttl_ms", ttl_ms)
        self._add(Expire(key, ttl_ms))

    def persist(self, key: bytes) -> None:
        """Remove the time to live of a key."""
        check_bytes(key)
        self._add(Persist(key))

    def rename(self, source: bytes, destination: bytes) -> None:
        """Move value and time to live to another key."""
        check_bytes(source, destination)
        self._add(Rename(source, destination))

    def clear(self) -> None:
        """Remove all keys."""
        self._add(Clear())


# The batches whose blocks surround what is running, so that tasks of one thread may each have one.
# One whose block an interrupt has cut off before it could end goes with its last owner.
_BATCHES: Final[ContextVar[tuple[ref[StoreBatch], ...]]] = ContextVar("batches", default=())


def _not_begun() -> BatchError:
    return BatchError("the batch has not begun", remedy="use it as `with store.batch() as batch:`")


def _over() -> BatchError:
    return BatchError(
        "the batch is over, its block has been left", remedy="begin another with `Store.batch`"
    )


def _elsewhere() -> BatchError:
    return BatchError(
        "the batch belongs to another thread", remedy="begin one with `Store.batch` in this thread"
    )
