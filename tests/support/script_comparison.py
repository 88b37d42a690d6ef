"""Gives both forms of scripts the same input and the same outcome of a worker, and compares."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import msgspec
import pytest

import vaylix_protocol as vtp
from support.resp import encoded
from support.vtp2_comparison import result_of
from vaylix_protocol.hashes import KIND, checked_pages, encode_hash
from vaylix_resp._commands._excerpt import Excerpt
from vaylix_resp._commands._table import find_command
from vaylix_resp._commands.databases import with_stored_keys
from vaylix_resp._direct.outstanding import commands_in
from vaylix_resp._jobs.job import Call, Script
from vaylix_resp._scripts import batches, effects, runner
from vaylix_resp._scripts.cache import digest_of
from vaylix_resp._scripts.encoded._native import Cutter, EncodedBatch
from vaylix_resp._scripts.messages import Batch, Outcome, Write
from vaylix_resp._scripts.process import InvalidResultError
from vaylix_resp._scripts.requests import script_step
from vaylix_resp._wire.values import Error, encode
from vaylix_server.commands.translate import reply_of
from vaylix_storage import CommandFailure, Keyspace
from vaylix_storage import commands as log
from vaylix_storage.operations import is_write

_NOW_MS = 1_700_000_000_000
_VALUE_BYTES_MAX = 200
_SOURCE = b"return 1"
_HASH = encode_hash({b"f": b"v"})
_BOUNDS = {"scripts_max": 4, "commands_max": 3, "leading_max": 2, "keys_max": 20, "bytes_max": 4096}
_STORED = (
    log.MSet(((b"k", b"1"), (b"t", b""), (b"@db1/k", b"2"))),
    log.ExpireAt(b"t", _NOW_MS + 9000),
    log.SetTyped(b"h", _HASH, KIND),
)


def cases():
    """Yield inputs with outcomes, valid or not."""
    script = ["EVALSHA", digest_of(_SOURCE), 1, "k", "argument"]
    expiries = 0, 1, _NOW_MS + 9000, 2**63 - 1
    values = (None, 0), (b"", 0), (bytes(_VALUE_BYTES_MAX + 1), 0), (_HASH, KIND)
    for key, (value, kind), expiry, is_deleted in itertools.product(
        (b"k", b"t", b"h", b"absent"), values, expiries, (False, True)
    ):
        write = Write(key, value, expiry, is_deleted, kind)
        yield encoded(["eval", "", 2, key, key]), Outcome([1], writes=(write,))
    lines = "SET {} v,set {} v NX PX 9,SET {} v XX,SETEX {} 9 v,DEL {},EXPIRE {} 9,PEXPIRE {} 9 GT"
    lines += ",GET {}"
    replies = [[-(2**63), b"", 2**64 - 1], None, True, b"x", False]
    for line, key, count in itertools.product(lines.split(","), "kha", range(1, 6)):
        commands = line.format(key), script, ["EVAL", "", 1, "t"], line.format(key)
        yield b"".join(map(encoded, commands)), Outcome(replies[:count], (), (Write(b"t", b"x"),))
    # Only the GET has run when the worker reports a write of its key.
    yield encoded("GET k") + encoded(script), Outcome([b"1"], (), (Write(b"k", b"x"),))


def compare(data, outcome_data, database=0, version=2):
    """Return whether the input was cut, and its outcome applied."""
    scripts = runner.Scripts(print)
    scripts.cache.add(digest_of(_SOURCE), _SOURCE)
    cutter = Cutter(scripts.cache, value_bytes_max=_VALUE_BYTES_MAX, **_BOUNDS)
    calls = cutter.cut(data, 0, database, version, SimpleNamespace(is_ready=True))
    if calls is None:
        return False
    commands = commands_in(calls.data)
    assert data.startswith(calls.data)
    assert calls.data == b"".join(map(encoded, commands))
    steps = _steps_of(commands, database, scripts)
    assert calls.names == [step.name for step in steps]

    keyspace = Keyspace()
    keyspace.enable_revisions()
    keyspace.apply(_STORED, _NOW_MS, want_results=False)
    keys = {key for step in steps for key in step.keys}
    excerpt = Excerpt(_read(keyspace, keys).items, _NOW_MS, _VALUE_BYTES_MAX)
    batch = EncodedBatch(_VALUE_BYTES_MAX)
    assert batch.add(calls, 0)
    items = _read(keyspace, msgspec.msgpack.decode(batch.keys()))
    assert batch.load(items if vtp.TypedItem in map(type, items.items) else result_of(items)) == []
    sent = [step for step in steps if isinstance(step, Script)]
    message = msgspec.msgpack.decode(batch.message(0.5), type=Batch)
    assert _meaning(message) == _meaning(batches.message_of(excerpt, sent, 0.5))
    guards = {msgspec.structs.astuple(guard) for guard in excerpt.guards()}

    outcome = _accepted(outcome_data, batch, excerpt, sent)
    if outcome is None:
        return False
    results = ()
    if batch.atomic:
        (atomic,) = log.decode_concatenated(batch.atomic, 0, 1)
        assert set(map(msgspec.structs.astuple, atomic.command.guards)) == guards
        (result,) = keyspace.apply([atomic], _NOW_MS, want_results=True)
        assert batch.has_writes == is_write(atomic)
        if isinstance(result, CommandFailure):
            assert any(step.name == "GET" and b"h" in step.keys for step in steps)
            return False
        results = result.results
    replies, others = batches.replies_of(outcome)
    batch.encode_replies(
        [None if i in others else r for i, r in enumerate(outcome.replies)], results
    )
    effects.apply_writes(excerpt, outcome)
    expected = [encode(reply, version) for reply in _replies(steps, replies, excerpt)]
    assert (calls.answered_count, calls.replies) == (len(expected), b"".join(expected))
    assert _contents(Excerpt(_read(keyspace, keys).items, _NOW_MS)) == _contents(excerpt)
    return True


def _steps_of(commands, database, scripts):
    """Return the steps; a command on the key of a script as a script."""
    steps = []
    for words in (with_stored_keys(database, each) for each in commands):
        command = find_command(words)
        steps.append(Call(command, words) if command else script_step(scripts, words, 20))
    declared = {key for step in steps if isinstance(step, Script) for key in step.keys}
    for index, step in enumerate(steps):
        if isinstance(step, Script):
            step.needs_checks = False
        elif step.keys[0] in declared:
            steps[index] = scripts.script_of(step)
    return steps


def _read(keyspace, keys):
    command = log.Read(tuple(keys))
    return reply_of(command, keyspace.apply([command], _NOW_MS, want_results=True)[0])


def _meaning(batch):
    """Return a batch with its entries in place of their numbers, whose order is free."""
    entries = list(zip(batch.keys, batch.values, batch.expiries, batch.kinds, strict=True))
    operands, at = list(batch.operands), 0
    while at < len(operands):
        keys = slice(at + 4, at + 4 + operands[at + 2])
        operands[keys] = [entries[number - 1] for number in operands[keys]]
        at = keys.stop + operands[at + 3]
    columns = {"keys": sorted(batch.keys), "values": [], "expiries": [], "kinds": []}
    return msgspec.structs.replace(batch, operands=operands, **columns)


def _accepted(data, batch, excerpt, scripts):
    """Return the outcome if both forms accept it, and None if neither does."""
    try:
        outcome = msgspec.structs.replace(runner.decoded_outcome(data), moves=())
    except InvalidResultError:
        return None
    try:
        effects.check_writes(excerpt, scripts[: len(outcome.replies)], outcome)
        is_valid = len(outcome.replies) <= len(scripts)
    except InvalidResultError:
        is_valid = False
    if not is_valid:
        with pytest.raises(InvalidResultError):
            batch.take_outcome(outcome, 2**20)
        return None
    batch.take_outcome(outcome, 2**20)
    for write in outcome.writes:
        if write.kind and write.value is not None:
            assert batch.has_hashes
            try:
                list(checked_pages(write.value))
            except ValueError:
                return None
    return outcome


def _replies(steps, of_scripts, excerpt):
    for step in steps:
        if isinstance(step, Call):
            reply = excerpt.evaluate(step.command, step.arguments)
            assert not isinstance(reply, Error)
            yield reply
        elif of_scripts:
            yield of_scripts.pop(0)
        else:
            return


def _contents(excerpt):
    current = excerpt.entries.current
    return {key: e and (e.value, e.kind, e.expires_at_ms) for key, e in current.items()}
