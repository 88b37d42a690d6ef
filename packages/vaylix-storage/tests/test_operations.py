"""The record of each log command is true to what the command does."""

from __future__ import annotations

import random
from typing import NamedTuple, get_args

import msgspec
import pytest

from vaylix_storage import CommandFailure, Entry, Keyspace, Result, Sum, make_entry, reply_bytes
from vaylix_storage import commands as c
from vaylix_storage.operations import (
    OPERATIONS,
    Access,
    is_write,
    keys_of,
    returns_data,
    value_keys_of,
)

NOW = 1_000_000
KEYS = (b"a", b"b", b"c", b"d")
LONG = b"v" * 500
VALUES = (b"", b"9", b"-9", b"%d" % (2**63 - 1), LONG)
SIMPLE = (*get_args(c.SimpleCommand | c.EachPart), c.Read, c.PartialRead)
CONTAINERS = (c.Exec, c.ExecEach, c.Atomic, c.Bounded)
TRIALS = 200


def any_value(chance: random.Random, info: msgspec.inspect.Type, name: str = "") -> object:
    """Return a random value of a field's type, so that a new command is covered by itself."""
    match info:
        case msgspec.inspect.StructType(cls=kind, fields=fields):
            return kind(*(any_value(chance, field.type, field.name) for field in fields))
        case msgspec.inspect.UnionType(types=types):
            return any_value(chance, chance.choice(types), name)
        case msgspec.inspect.TupleType(item_types=types):
            return tuple(any_value(chance, each) for each in types)
        case msgspec.inspect.VarTupleType(item_type=item):
            return tuple(any_value(chance, item) for _ in range(chance.randrange(4)))
        case msgspec.inspect.EnumType(cls=kind):
            return chance.choice(list(kind))
        case msgspec.inspect.BytesType():
            return chance.choice(VALUES if name in {"value", "message"} else KEYS)
    choices = {
        msgspec.inspect.IntType: (0, 1, 5000),
        msgspec.inspect.BoolType: (False, True),
        msgspec.inspect.NoneType: (None,),
    }
    return chance.choice(choices[type(info)])


def keyspace_of(entries: dict[bytes, Entry]) -> Keyspace:
    keyspace = Keyspace()
    for key, entry in entries.items():
        keyspace.table.put(key, entry)
    return keyspace


def entries_of(keyspace: Keyspace) -> dict[bytes, Entry]:
    keys = keyspace.table.entries()
    return {key: entry for key in keys if (entry := keyspace.table.find(key, NOW)) is not None}


class Trial(NamedTuple):
    command: c.Command
    before: dict[bytes, Entry]
    result: Result
    after: dict[bytes, Entry]


@pytest.fixture(scope="module", params=[*SIMPLE, *CONTAINERS], ids=lambda kind: kind.__name__)
def trials(request: pytest.FixtureRequest) -> list[Trial]:
    """Random commands of one kind, each applied to a random keyspace."""
    chance, info = random.Random(1), msgspec.inspect.type_info(request.param)
    made = []
    for _ in range(TRIALS):
        before = {
            key: Entry(chance.choice(VALUES), 1, chance.choice((0, NOW + 9000)))
            for key in chance.sample(KEYS, chance.randrange(len(KEYS) + 1))
        }
        if issubclass(request.param, c.MapCommand):
            before[b"a"] = make_entry(msgspec.msgpack.encode({b"b": b"9"}), 1, 0, 1, 1)
        keyspace, command = keyspace_of(before), any_value(chance, info)
        (result,) = keyspace.apply([command], NOW, want_results=True)
        made.append(Trial(command, before, result, entries_of(keyspace)))
    return made


def parts_of(command: c.Command) -> list[c.Command]:
    if isinstance(command, c.Bounded):
        return parts_of(command.command)
    return list(command.commands) if isinstance(command, CONTAINERS) else [command]


def test_every_command_class_has_a_record() -> None:
    tagged = {
        kind
        for kind in vars(c).values()
        if isinstance(kind, type)
        and issubclass(kind, msgspec.Struct)
        and kind.__struct_config__.tag is not None
    }
    assert set(OPERATIONS) == tagged - set(get_args(c.Guard))
    assert {kind for kind, each in OPERATIONS.items() if each.apply is None} == set(CONTAINERS)


def test_every_write_that_returns_data_can_be_bounded() -> None:
    assert set(get_args(c.ReturningWrite)) == {
        kind
        for kind, each in OPERATIONS.items()
        if each.writes is not False and each.returns.data is not False
    }


def test_only_writes_need_more_than_the_permission_to_read() -> None:
    for kind in set(OPERATIONS) - {*CONTAINERS, c.Ping}:
        operation = OPERATIONS[kind]
        assert operation.access is not Access.NONE
        assert (operation.access is Access.READ) is (operation.writes is False)


def test_only_writes_change_data(trials: list[Trial]) -> None:
    changed = [trial for trial in trials if trial.after != trial.before]
    assert all(is_write(trial.command) for trial in changed)
    assert bool(changed) is any(is_write(trial.command) for trial in trials)


def test_a_command_touches_only_the_keys_that_it_names(trials: list[Trial]) -> None:
    for command, before, result, after in trials:
        if not all(keys_of(part) or type(part) is c.Ping for part in parts_of(command)):
            # It needs its permission on all keys, or on its pattern.
            continue
        named = set(keys_of(command))
        excerpt = keyspace_of({key: before[key] for key in named & before.keys()})
        assert excerpt.apply([command], NOW, want_results=True) == [result]
        assert after == {key: before[key] for key in before.keys() - named} | entries_of(excerpt)


def test_a_command_uses_only_the_values_that_it_names(trials: list[Trial]) -> None:
    def hidden(entry: Entry) -> Entry:
        return msgspec.structs.replace(entry, value=b"not fetched")

    for command, before, result, after in trials:
        if not all(map(keys_of, parts_of(command))):
            continue
        used = set(value_keys_of(command))
        assert used <= set(keys_of(command))
        shown = {key: entry if key in used else hidden(entry) for key, entry in before.items()}
        keyspace = keyspace_of(shown)
        assert keyspace.apply([command], NOW, want_results=True) == [result]
        assert after == {
            key: before[key] if entry == shown.get(key) else entry
            for key, entry in entries_of(keyspace).items()
        }


def test_a_command_names_every_field_that_holds_a_key_or_a_value(trials: list[Trial]) -> None:
    for command, *_ in trials:
        # The names of the fields of a hash count only in its size.
        if isinstance(command, (*CONTAINERS, c.Ping, c.MapCommand)):
            continue
        operands = OPERATIONS[type(command)].operands
        named = {*operands.keys(command), *operands.values(command)}
        if operands.pattern is not None:
            named.add(operands.pattern(command))
        fields = list(msgspec.structs.astuple(command))
        assert operands.is_batch is any(isinstance(field, tuple) for field in fields)
        while fields:
            field = fields.pop()
            if isinstance(field, tuple):
                fields += field
            assert not isinstance(field, bytes) or field in named


def test_only_growing_commands_add_data(trials: list[Trial]) -> None:
    def size(entries: dict[bytes, Entry]) -> int:
        return sum(len(key) + len(entry.value) for key, entry in entries.items())

    has_grown = any(size(trial.after) > size(trial.before) for trial in trials)
    assert has_grown is OPERATIONS[type(trials[0].command)].grows


def test_only_fallible_commands_fail_and_then_change_nothing(trials: list[Trial]) -> None:
    failed = [trial for trial in trials if isinstance(trial.result, CommandFailure)]
    assert bool(failed) is OPERATIONS[type(trials[0].command)].can_fail
    assert all(trial.after == trial.before for trial in failed)


def test_a_result_holds_no_more_than_its_record_says(trials: list[Trial]) -> None:
    for command, _, result, _ in trials:
        if isinstance(command, CONTAINERS):
            continue
        values_max = OPERATIONS[type(command)].returns.values_max
        if not returns_data(command):
            assert reply_bytes(result) <= reply_bytes(Sum(0, 0))
        if values_max is not None and not isinstance(command, c.Ping):
            count = values_max if isinstance(values_max, int) else values_max(command)
            assert reply_bytes(result) < (count + 1) * len(LONG)


def test_a_restore_is_a_write_on_no_particular_key() -> None:
    restore = [c.RestoreBegin(b"id"), c.RestoreChunk(b"id", ()), c.RestoreCommit(b"id", 1)]
    assert {type(command) for command in restore} == set(get_args(c.RestoreCommand))
    for command in restore:
        assert is_write(command)
        assert not keys_of(command)
        (result,) = Keyspace().apply([command], NOW, want_results=True)
        assert isinstance(result, CommandFailure) is OPERATIONS[type(command)].can_fail
