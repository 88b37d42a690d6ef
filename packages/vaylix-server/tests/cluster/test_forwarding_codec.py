"""Every log command and every result survives its way between a follower and the leader."""

from __future__ import annotations

from enum import Enum
from types import NoneType, UnionType
from typing import Annotated, Union, get_args, get_origin, get_type_hints

import msgspec
import pytest

from vaylix_server.access import UserCommand
from vaylix_server.cluster.forwarding.codec import (
    RESULT_TYPES,
    ForwardedRun,
    decode_commands,
    decode_result,
    decode_run,
    encode_result,
)
from vaylix_server.cluster.forwarding.sender import encode_run
from vaylix_server.state.outcomes import Outcome
from vaylix_server.write.run import Run
from vaylix_storage import Answer, ExecResult, Sum
from vaylix_storage.commands import Command, Get, Set

PLAIN = {bytes: [b"\xff", b""], str: ["é"], bool: [True, False], int: [1, 2**63], NoneType: [None]}


def examples(hint) -> list:
    """Return values of a type in which every member of every union occurs."""
    origin, parts = get_origin(hint), get_args(hint)
    if origin is Annotated:
        return examples(parts[0])
    if origin in (Union, UnionType):
        return [value for part in parts for value in examples(part)]
    if origin is list or Ellipsis in parts:
        return [origin(examples(parts[0])), origin()]
    if origin is tuple:
        return combined(parts)
    if hint in PLAIN:
        return PLAIN[hint]
    if issubclass(hint, Enum):
        return list(hint)
    hints = get_type_hints(hint)
    return [hint(*fields) for fields in combined([hints[name] for name in hint.__struct_fields__])]


def combined(hints) -> list[tuple]:
    columns = [examples(hint) for hint in hints]
    count = max(map(len, columns), default=1)
    return [tuple(column[row % len(column)] for column in columns) for row in range(count)]


@pytest.mark.parametrize("kind", get_args(Outcome), ids=str)
def test_every_result_arrives_with_its_exact_types(kind) -> None:
    for result in examples(kind):
        assert repr(decode_result(encode_result(result))) == repr(result)


@pytest.mark.parametrize("kind", get_args(Command), ids=lambda kind: kind.__name__)
def test_every_log_command_arrives(kind) -> None:
    commands = [each for each in examples(kind) if is_loggable(each)]
    run = Run(None, None)
    for command in commands:
        run.add_write(bytes(16), command, 1)
    assert commands
    assert decode_commands(decode_run(encode_run(run))) == commands


def is_loggable(command) -> bool:
    """Return whether an example is within the constraints of its fields."""
    try:
        msgspec.msgpack.decode(msgspec.msgpack.encode(command), type=type(command))
    except msgspec.ValidationError:
        return False
    return True


@pytest.mark.parametrize("kind", get_args(UserCommand), ids=lambda kind: kind.__name__)
def test_every_change_of_users_and_roles_arrives(kind) -> None:
    for change in examples(kind):
        run = Run(None, change.principal)
        run.change, run.access_revision = change, 7
        expected = ForwardedRun(
            change.principal, 7, msgspec.Raw(b"\x90"), has_reads=False, change=change
        )
        assert decode_run(encode_run(run)) == expected


def test_the_encoding_is_that_of_other_releases() -> None:
    run = Run(None, "ann")
    run.add_write(bytes(16), Set(b"k", b"v"), 1)
    run.add_read(bytes(16), Get(b"k"))
    plain = ["ann", 0, [[1, b"k", b"v", None], [32, b"k"]], True, None]
    assert msgspec.msgpack.decode(encode_run(run)) == [*plain, 0, None]
    plain = ["ExecResult", [0, ["Answer", "OK"], [1, [0, b"k", b"v"]]]]
    assert msgspec.msgpack.decode(encode_result(ExecResult((Answer.OK, [(b"k", b"v")])))) == plain
    released = (
        "Answer AtomicResult CommandFailure ErrorReply ExecResult FailureCode Item ItemPage Items "
        "ScanPage Sum Tag"
    )
    assert set(released.split()) <= RESULT_TYPES.keys()
    assert decode_result(msgspec.msgpack.encode(["Sum", 1, None, "a later field"])) == Sum(1, None)


@pytest.mark.parametrize("plain", [[], ["Unknown"], ["Answer", "MAYBE"], ["Sum"], [[]]])
def test_what_is_no_result_is_refused(plain) -> None:
    with pytest.raises(ValueError, match="no result"):
        decode_result(msgspec.msgpack.encode(plain))
