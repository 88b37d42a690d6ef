"""ATOMIC: guards, commands that run together or not at all, and ONCE.

With ONCE the outcome is recorded in the same step. A failed guard is recorded too, so that a
delayed duplicate cannot run after its client has learned that nothing ran. A failed command is an
error that changes nothing, and so leaves no record.
"""

from __future__ import annotations

from vaylix_storage import commands as c
from vaylix_storage.keyspace._once import decode_record, encode_record
from vaylix_storage.keyspace._operations import OPERATIONS, is_write
from vaylix_storage.keyspace._results import (
    AtomicResult,
    CommandFailure,
    FailureCode,
    Item,
    SimpleResult,
    reply_bytes,
)
from vaylix_storage.keyspace._semantics import KeyspaceState, item_of, set_value, too_large


def apply_atomic(
    state: KeyspaceState, command: c.Atomic, now_ms: int, bytes_max: int | None
) -> AtomicResult | CommandFailure:
    """Carry out ATOMIC; change nothing if it fails, or if its reply exceeds `bytes_max`."""
    table, once = state.table, command.once
    recorded = _recorded(state, command, now_ms)
    table.begin()
    result = _run(state, command, now_ms) if recorded is None else recorded
    if bytes_max is not None and reply_bytes(result) > bytes_max:
        result = too_large(reply_bytes(result), bytes_max)
    if isinstance(result, CommandFailure):
        table.roll_back()
        return result
    if once is not None and recorded is None:
        record = encode_record(once.digest, result)
        set_value(state, c.Set(once.key, record, c.SetOptions(ttl_ms=once.ttl_ms)), now_ms)
    table.commit()
    return result


def _recorded(
    state: KeyspaceState, command: c.Atomic, now_ms: int
) -> AtomicResult | CommandFailure | None:
    """Return the reply that the value of the once key decides; None if the request is to run."""
    once = command.once
    if once is None or (entry := state.table.find(once.key, now_ms)) is None:
        return None
    record = None if entry.kind else decode_record(entry.value)
    if record is not None and record.digest == once.digest:
        repeat = record.repeat(command.commands, now_ms)
        if repeat is not None:
            return repeat
    elif record is not None and not record.succeeded:
        return None
    return CommandFailure(FailureCode.ONCE_KEY_IN_USE, once.key)


def _run(state: KeyspaceState, command: c.Atomic, now_ms: int) -> AtomicResult | CommandFailure:
    # The value of a key with many guards is copied once.
    keys = [guard.key for guard in command.guards]
    by_key = {key: item_of(state.table, key, now_ms) for key in dict.fromkeys(keys)}
    items = tuple([by_key[key] for key in keys])
    if not all(map(_holds, command.guards, items)):
        return AtomicResult(
            now_ms, succeeded=False, revision=0, results=(), items=items, is_repeat=False
        )
    results: list[SimpleResult] = []
    for part in command.commands:
        apply = OPERATIONS[type(part)].apply
        assert apply is not None
        result = apply(state, part, now_ms)
        if isinstance(result, CommandFailure):
            return result
        results.append(result)
    revision = state.table.revision if is_write(command) else 0
    return AtomicResult(
        now_ms, succeeded=True, revision=revision, results=tuple(results), items=(), is_repeat=False
    )


def _holds(guard: c.Guard, item: Item) -> bool:
    if isinstance(guard, c.ValueGuard):
        return item.value == guard.value and not item.kind
    return item.revision == guard.revision and guard.expires_at_ms in (None, item.expires_at_ms)
