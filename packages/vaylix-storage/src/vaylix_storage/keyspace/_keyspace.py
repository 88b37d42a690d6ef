"""The keyspace: the state that the log describes.

Invariants:

- `apply` depends on the state, the commands and "now" alone, so that replicas and replays agree.
- A key is dead from its expiry on (`expires_at <= now`). Dead keys act like missing ones at once;
  their memory is taken back later, a bounded number at a time. That changes no answer, so it is
  not logged.
- Nothing costs a pass over all keys, except LIST, which is asked for one and refused when large.

A *restore* builds a second set of keys from a backup, which replaces the present keys at its
commit; see `commands.RestoreBegin`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

from vaylix_storage import commands as c
from vaylix_storage.keyspace import _semantics as semantics
from vaylix_storage.keyspace._atomic import apply_atomic
from vaylix_storage.keyspace._executor import (
    apply_natively,
    are_native,
    execute_natively,
    replay_natively,
)
from vaylix_storage.keyspace._forms import new_table
from vaylix_storage.keyspace._operations import OPERATIONS, is_write
from vaylix_storage.keyspace._prefix import indexed_count, key_tag, prefix_tag
from vaylix_storage.keyspace._results import (
    CommandFailure,
    ExecResult,
    FailureCode,
    Result,
    ScanPage,
    SimpleResult,
    Tag,
    reply_bytes,
)
from vaylix_storage.keyspace._scan import VISITS_MAX, postponed, scan_page
from vaylix_storage.keyspace._semantics import KeyspaceState, too_large

if TYPE_CHECKING:
    from vaylix_storage.keyspace._shard_iterator import ShardIterator


LIST_BYTES_MAX_DEFAULT: Final = 8 * 1024 * 1024

# How many results a transaction has, and the kind of each.
_COUNT_BYTES: Final = 4
_TAG_BYTES: Final = 1

# Freed by `apply` besides its own work, so that garbage cannot outgrow what writes pay for.
_RECLAIM_PER_APPLY: Final = 16
_RECLAIM_PER_COMMAND: Final = 2

# Derived from the records once, so that a command costs one lookup.
_Apply: TypeAlias = Callable[[KeyspaceState, object, int], SimpleResult]
_APPLY: Final[dict[type, _Apply]] = {
    kind: record.apply for kind, record in OPERATIONS.items() if record.apply is not None
}
_READS: Final = frozenset(kind for kind, record in OPERATIONS.items() if record.writes is False)
_CAN_FAIL: Final = frozenset(kind for kind, record in OPERATIONS.items() if record.can_fail)


class Keyspace(KeyspaceState):
    """Keys with values, versions and expiry.

    Not thread-safe: one thread at a time. All times are Unix time in ms. `list_bytes_max` bounds
    the reply of a LIST inside EXEC, counted as `list_all` does. The table that holds the keys is
    *native*, written in C, if that module is built, and otherwise pure Python. The argument
    `native` forces either, for tests that compare the two.

    Commands also free the memory of expired keys. If `reclaim_ms_max` is set, they free only keys
    that had expired by that time. A replica sets it to the timestamp of each batch that it applies.
    Its reads may use a later time than the next batch has, and must not free a key that is still
    live for that batch.

    The native table copies values into results, so a small transaction could ask for gigabytes.
    With that table, a result of more than `reply_bytes_max` is replaced by a failure before it is
    built. The command's writes still take effect then, unless it is inside a `Bounded`. `ExecEach`
    and `MapGet` may return 16 MiB even if `reply_bytes_max` is lower.
    """

    __slots__ = ("before_reclaim", "list_bytes_max", "reclaim_ms_max", "reply_bytes_max")

    def __init__(
        self, *, list_bytes_max: int = LIST_BYTES_MAX_DEFAULT, native: bool | None = None
    ) -> None:
        super().__init__(new_table(native=native), list_bytes_max)
        self.list_bytes_max = list_bytes_max
        self.reclaim_ms_max: int | None = None
        # Gets the time up to which expired keys are about to be freed. That precedes each write.
        self.before_reclaim: Callable[[int], None] | None = None
        self.reply_bytes_max = c.U64_MAX

    # Writing

    def apply(
        self, commands: Sequence[c.Command], now_ms: int, *, want_results: bool
    ) -> list[Result]:
        """Carry out commands in order, all at the time `now_ms`, and return one result for each.

        Without `want_results` the list is empty, and no value is copied. A command that fails has
        changed nothing, and its result is a CommandFailure. Only MemoryError is raised; some of the
        writes may then have been applied, but each transaction either wholly or not at all.
        """
        self.reclaim_for(len(commands), now_ms)
        results: list[Result] = []
        wanted = results if want_results else None
        if self._table.is_native and 0 <= now_ms <= c.U64_MAX:
            apply_natively(
                self._table,
                commands,
                now_ms,
                wanted,
                reply_bytes_max=self.reply_bytes_max,
                reference=self._apply_reference,
            )
        else:
            self._apply_reference(commands, now_ms, wanted)
        return results

    def apply_encoded(self, commands: bytes, offset: int, count: int, now_ms: int) -> None:
        """Carry out the `count` encoded commands from `offset` to the end, without results.

        From the byte `offset` on, `commands` must hold exactly `count` commands in MessagePack, one
        after the other. Otherwise the call raises CommandEncodingError, and changes nothing.
        """
        if self._table.is_native and are_native(commands, offset, count):
            self.reclaim_for(count, now_ms)
            replay_natively(self._table, commands, offset, now_ms)
        else:
            self.apply(c.decode_concatenated(commands, offset, count), now_ms, want_results=False)

    def execute_encoded(
        self, commands: bytes, offset: int, count: int, now_ms: int
    ) -> bytes | list[Result]:
        """Carry out encoded commands as `apply_encoded` does, and return their results.

        The results come as bytes if the native table carries out all commands; decode them with
        `encoded.decode_results`. Otherwise they are a list, as from `apply`.

        As in `apply_encoded`, reads do not change the table's `hit_count` and `miss_count`, its
        statistics of found and absent keys.
        """
        table = self._table
        lookups = table.hit_count, table.miss_count
        results: bytes | list[Result]
        if table.is_native and are_native(commands, offset, count):
            self.reclaim_for(count, now_ms)
            results = execute_natively(table, commands, offset, now_ms, self.reply_bytes_max)
        else:
            decoded = c.decode_concatenated(commands, offset, count)
            results = self.apply(decoded, now_ms, want_results=True)
        self._table.hit_count, self._table.miss_count = lookups
        return results

    def set_all(self, keys: list[bytes], values: list[bytes], now_ms: int) -> None:
        """Carry out a SET without options for each key and value."""
        assert len(keys) == len(values)
        commands = [c.Set(key, value) for key, value in zip(keys, values, strict=True)]
        self.apply(commands, now_ms, want_results=False)

    def _apply_reference(
        self, commands: Sequence[c.Command], now_ms: int, results: list[Result] | None
    ) -> None:
        """Carry out commands by the Python semantics; append results unless `results` is None."""
        for command in commands:
            if type(command) in _READS:
                if results is None:
                    continue
            elif is_write(command):
                self._table.next_revision(now_ms)
            lookups = self._table.hit_count, self._table.miss_count
            try:
                result = self._apply_one(command, now_ms, want_results=results is not None)
            except MemoryError:
                # An open transaction would be visible in part, and no later one could begin.
                self.list_bytes_left = self.list_bytes_max
                if self._table.in_transaction:
                    self._table.roll_back()
                raise
            if results is None or isinstance(result, CommandFailure):
                self._table.hit_count, self._table.miss_count = lookups
            if results is not None:
                results.append(result)

    def _apply_one(self, command: c.Command, now_ms: int, *, want_results: bool) -> Result:
        if type(command) is c.Exec:
            return self._execute(command, now_ms, want_results=want_results)
        if type(command) is c.ExecEach:
            return self._execute_each(command, now_ms, c.U64_MAX)
        if type(command) is c.Bounded:
            return self._apply_bounded(command, now_ms)
        if type(command) is c.Atomic:
            return apply_atomic(self, command, now_ms, None)
        return _APPLY[type(command)](self, command, now_ms)

    def enable_revisions(self) -> None:
        """Give each write from now on a revision: a number above those of all earlier writes.

        All replicas must call this at the same log entry. Until then, all values have revision 1.
        An unfinished restore is dropped: its values would have revision 1, like those that they
        replace, so a reader that compares revisions would miss the change.
        """
        if not self._table.has_revisions:
            self._table.has_revisions = True
            self.drop_restore()

    def reclaim_for(self, command_count: int, now_ms: int) -> None:
        """Free some expired keys and discarded data, in proportion to `command_count`.

        Data are discarded by a CLEAR or a restore. `apply` calls this method itself. A caller of
        `Span.execute`, which frees nothing, calls it first with the number of the span's commands.
        """
        if self.reclaim_ms_max is not None:
            now_ms = min(now_ms, self.reclaim_ms_max)
        self.expire_step(now_ms, _RECLAIM_PER_APPLY + _RECLAIM_PER_COMMAND * command_count)

    def _apply_bounded(self, command: c.Bounded, now_ms: int) -> Result:
        """Carry out a command whose reply fits, or change nothing.

        Reads count, so replicas that owe no reply read, too: a SCAN or LIST that answers otherwise
        than before needs a new state machine version.
        """
        inner, bytes_max = command.command, command.reply_bytes_max
        if type(inner) is c.Exec:
            return self._execute(inner, now_ms, want_results=True, bytes_max=bytes_max)
        if type(inner) is c.ExecEach:
            return self._execute_each(inner, now_ms, bytes_max)
        if type(inner) is c.Atomic:
            return apply_atomic(self, inner, now_ms, bytes_max)
        self._table.begin()
        result = _APPLY[type(inner)](self, inner, now_ms)
        if reply_bytes(result) > bytes_max:
            self._table.roll_back()
            return too_large(reply_bytes(result), bytes_max)
        self._table.commit()
        return result

    def _execute(
        self, command: c.Exec, now_ms: int, *, want_results: bool, bytes_max: int | None = None
    ) -> ExecResult | CommandFailure:
        """Carry out a transaction: whole, or not at all when a command in it fails.

        With `bytes_max` it also fails when its reply takes more. Without, a LIST that is too large
        is a result like any other: it must not decide over writes then, because replicas that owe
        no reply do not list.
        """
        self._table.begin()
        results: list[SimpleResult] = []
        # All LISTs of a transaction share one bound, since one reply has to carry them, and so do
        # all SCANs, since everybody waits for them.
        bytes_left = self.list_bytes_max if bytes_max is None else bytes_max - _COUNT_BYTES
        visits_left = VISITS_MAX
        failure: CommandFailure | None = None
        is_capped = self._table.is_native and bytes_max is None and not is_write(command)
        copied_bytes = 0
        for part in command.commands:
            kind = type(part)
            # GET fails on another kind, which takes the writes back.
            if not want_results and kind in _READS and kind is not c.Get:
                continue
            self.list_bytes_left = bytes_left
            result: SimpleResult
            if isinstance(part, c.Scan):
                result, visits = self._scan(part, now_ms, visits_left)
                visits_left -= visits
            else:
                result = _APPLY[kind](self, part, now_ms)
            if isinstance(result, CommandFailure) and (
                kind in _CAN_FAIL or result.code is FailureCode.WRONG_KIND
            ):
                failure = result
                break
            if bytes_max is not None or kind is c.List:
                bytes_left -= _result_bytes(part, result)
            if bytes_max is not None and bytes_left < 0:
                failure = too_large(bytes_max - bytes_left, bytes_max)
                break
            if is_capped:
                copied_bytes += reply_bytes(result)
                if copied_bytes > self.reply_bytes_max:
                    failure = too_large(copied_bytes, self.reply_bytes_max)
                    break
            results.append(result)
        self.list_bytes_left = self.list_bytes_max
        if failure is not None:
            self._table.roll_back()
            return failure
        self._table.commit()
        return ExecResult(_fit_pages(command.commands, results, bytes_left))

    def _execute_each(
        self, command: c.ExecEach, now_ms: int, bytes_max: int
    ) -> ExecResult | CommandFailure:
        """Carry out a transaction that is taken back only if its reply exceeds `bytes_max`."""
        self._table.begin()
        results: list[SimpleResult] = []
        size = _COUNT_BYTES
        for part in command.commands:
            results.append(_APPLY[type(part)](self, part, now_ms))
            size += _TAG_BYTES + reply_bytes(results[-1])
            if size > bytes_max:
                self._table.roll_back()
                return too_large(size, bytes_max)
        self._table.commit()
        return ExecResult(tuple(results))

    def expire_step(self, now_ms: int, budget: int) -> int:
        """Free the memory of at most about `budget` dead keys; return how many, 0 when done.

        One key costs about half a microsecond. `now_ms` must not be later than the time of any
        batch still to be applied, or replicas could disagree.

        A key is *dead* if it has expired, but is still in memory.
        """
        if self.restore is not None and self.restore.is_given_up(now_ms):
            self.drop_restore()
        if self.before_reclaim is not None:
            self.before_reclaim(now_ms)
        return self._table.reclaim(now_ms, budget)

    @property
    def expired_count(self) -> int:
        """How many expired keys have been freed so far. Keys removed by CLEAR do not count."""
        return self._table.expired_count

    @property
    def is_being_restored(self) -> bool:
        """Whether a restore has begun, and is neither committed nor dropped yet.

        The caller must not begin a snapshot meanwhile, since that would lack the restore's keys.
        """
        return self.restore is not None

    # Reading

    def get(self, key: bytes, now_ms: int) -> bytes | None:
        """Return the value of a key; None if the key is absent, has expired or holds a hash."""
        return self._table.value(key, now_ms)

    def exists(self, key: bytes, now_ms: int) -> bool:
        """Return whether a key exists."""
        return self._table.stamp(key, now_ms) is not None

    def values(self, keys: list[bytes], now_ms: int) -> list[bytes | None]:
        """Return the result of `get` for each key, in the order of `keys`."""
        return self._table.values(keys, now_ms)

    def mget(self, keys: Sequence[bytes], now_ms: int) -> tuple[bytes | None, ...]:
        """Return the result of `values` as a tuple, which is the result type of an MGET."""
        return tuple(self._table.values(list(keys), now_ms))

    def ttl(self, key: bytes, now_ms: int) -> int:
        """Return the seconds a key has left, rounded up; -1 without expiry, -2 if missing."""
        return semantics.seconds_left(self._table, key, now_ms)

    def version(self, key: bytes, now_ms: int) -> int:
        """Return how often a key was written since it was created, 0 if it is missing."""
        entry = self._table.find(key, now_ms)
        return 0 if entry is None else entry.version

    def tag(self, name: bytes, now_ms: int, *, is_prefix: bool) -> tuple[Tag | None, int]:
        """Return the `Tag` of a key or a prefix, and the earliest expiry of its keys; 0 for none.

        `name` is a prefix if `is_prefix` is true, and otherwise a key. The tag, a pair of numbers,
        changes whenever the keys or their values do. It is None for a prefix with more than
        `PREFIX_KEYS_MAX` keys.
        """
        return (prefix_tag if is_prefix else key_tag)(self._table, name, now_ms)

    def indexed_count(self, prefix: bytes, count_max: int) -> int:
        """Return how many keys in memory begin with `prefix`, but at most `count_max`.

        Expired keys that are not freed yet count, too, since a read of the prefix visits them.
        """
        return indexed_count(self._table, prefix, count_max)

    def scan(self, cursor: int, pattern: bytes | None, count: int | None, now_ms: int) -> ScanPage:
        """Return a page of keys; start with cursor 0, end when the returned cursor is 0.

        `count` is how many keys are wanted (None: 10, 0 counts as 1, at most 4096). A page may be
        shorter. A key that exists during the whole scan is returned exactly once.
        """
        return self._scan(c.Scan(cursor, pattern, count), now_ms, VISITS_MAX)[0]

    def _scan(self, command: c.Scan, now_ms: int, visits_max: int) -> tuple[ScanPage, int]:
        return scan_page(
            self._table,
            command.cursor,
            command.pattern,
            command.count,
            now_ms,
            visits_max=visits_max,
        )

    def key_count(self, now_ms: int) -> int:
        """Return the exact number of live keys, without a scan."""
        return semantics.live_count(self._table, now_ms)

    def list_all(self, now_ms: int, bytes_max: int) -> list[tuple[bytes, bytes]] | CommandFailure:
        """Return all keys and values in key order, or a failure when that exceeds `bytes_max`.

        The size is that of the server's reply to LIST: 4 bytes, and for each key 6 bytes plus the
        lengths of key and value. The refusal comes before the list is built.
        """
        return semantics.live_entries(self._table, now_ms, bytes_max)

    # As a whole

    def begin_iteration(self) -> ShardIterator:
        """Iterate over all present entries, expired ones included, while the keyspace changes.

        For a snapshot (`KeyspaceDump`) or a backup (`SortedIterator`). The iterator shows the state
        at this call. Raises StorageBusyError while another iteration is open.
        """
        iterator = self._table.begin_iteration()
        iterator.revision_lead_ms = self._table.revision_lead_ms
        return iterator

    def abandon_iteration(self) -> None:
        """End the iteration of `begin_iteration`, if one is open.

        Use it if the iterator cannot be closed, as when a KeyboardInterrupt came before the caller
        had stored it.
        """
        self._table.abandon_iteration()

    def replace_with(self, other: Keyspace) -> None:
        """Take over the content of another keyspace, which is left empty. No key is copied."""
        self.drop_restore()
        self._table.replace_with(other.table)
        self._table.revision = other.table.revision
        self._table.revision_lead_ms = other.table.revision_lead_ms
        self._table.has_revisions = other.table.has_revisions
        self.restore, other.restore = other.restore, None


def _fit_pages(
    commands: Sequence[c.Command], results: list[SimpleResult], bytes_left: int
) -> tuple[SimpleResult, ...]:
    """Postpone the SCANs whose keys do not fit into the reply of a transaction.

    What a page holds depends on the dead keys that are still in memory, which replicas and replays
    need not have, so it must not decide whether the transaction is carried out.
    """
    cursors = iter([command.cursor for command in commands if isinstance(command, c.Scan)])
    for index, result in enumerate(results):
        if isinstance(result, ScanPage):
            empty = postponed(next(cursors))
            keys_bytes = reply_bytes(result) - reply_bytes(empty)
            if keys_bytes > bytes_left:
                results[index] = empty
            else:
                bytes_left -= keys_bytes
    return tuple(results)


def _result_bytes(command: c.Command, result: SimpleResult) -> int:
    """Return what a result takes of the reply of a transaction, or would have taken.

    The keys of a SCAN come later, as far as they fit: see `_fit_pages`.
    """
    if isinstance(command, c.Scan):
        result = postponed(command.cursor)
    refused = result.reply_bytes if isinstance(result, CommandFailure) else 0
    return _TAG_BYTES + reply_bytes(result) + refused
