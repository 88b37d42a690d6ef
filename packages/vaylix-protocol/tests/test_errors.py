"""The error catalogue."""

from __future__ import annotations

import copy
import pickle
import re
import string
from typing import Any

import pytest

from vaylix_protocol import (
    Aftermath,
    CommandError,
    ErrorCode,
    ErrorReply,
    LocalProtocolError,
    ProtocolError,
    RemoteProtocolError,
    error_reply,
)

Row = dict[str, Any]

TEXT_FIELDS = (
    *("command", "usage", "field", "value", "option", "detail", "start", "err", "resource"),
    *("key", "what", "name", "path", "username", "seconds", "n", "mode", "why"),
)
NUMBER_FIELDS = ("opcode", "status", "flags", "expected", "actual", "length", "maximum")
SAMPLES: dict[str, object] = dict.fromkeys(TEXT_FIELDS, "x") | dict.fromkeys(NUMBER_FIELDS, 1)


def fields_of(error_code: ErrorCode) -> set[str]:
    return {name for _, name, _, _ in string.Formatter().parse(error_code.template) if name}


def test_the_catalogue_has_every_code_once() -> None:
    codes = [error_code.code for error_code in ErrorCode]
    counts = {family: sum(code.startswith(family) for code in codes) for family in FAMILIES}

    assert counts == FAMILIES
    assert len(set(codes)) == len(codes) == len(ErrorCode)
    assert all(error_code.name == error_code.code.replace("-", "_") for error_code in ErrorCode)


def test_every_code_has_one_readable_alias() -> None:
    aliased = [code for name, code in ErrorCode.__members__.items() if name != code.name]

    assert aliased == list(ErrorCode)
    assert ErrorCode.NOT_LEADER is ErrorCode.SRV_037


def test_the_golden_data_has_every_code_and_no_other(error_code_rows: list[Row]) -> None:
    complete = [row["code"] for row in error_code_rows if row["table"] in ("catalogue", "client")]

    # Those that version 0.9 does not have.
    complete += [
        "CMD-009",
        "ENG-018",
        "ENG-019",
        "ENG-020",
        "ENG-021",
        "SRV-040",
        "CLI-009",
        "CLI-010",
        "CLI-011",
        "CLI-012",
        "CLI-013",
    ]

    assert sorted(complete) == sorted(error_code.code for error_code in ErrorCode)


def test_codes_names_and_messages_are_those_of_the_golden_data(error_code_row: Row) -> None:
    error_code = ErrorCode[error_code_row["code"].replace("-", "_")]
    # The only detail that the golden data words as a part of the message, and it fits others as
    # well.
    samples = SAMPLES | {"detail": "unknown compression mode"}
    fields = {name: samples[name] for name in fields_of(error_code)}
    reply = error_reply(error_code, **fields)
    is_reply = error_code_row["table"] == "replies"
    message = reply.message if is_reply else error_code.message(**fields)
    # What stands in braces is filled in.
    parts = re.split(r"\{[^}]*\}", error_code_row["message"])

    assert reply.code == error_code.code == error_code_row["code"]
    assert reply.name == error_code.title == error_code_row["name"]
    assert re.fullmatch(".+".join(map(re.escape, parts)), message)
    if error_code_row["table"] in ("catalogue", "client"):
        assert re.split(r"\{[^}]*\}", error_code.template) == parts


FAMILIES = {"CMD": 9, "ENG": 21, "TRN": 18, "SRV": 40, "CLI": 11}


@pytest.mark.parametrize("error_code", list(ErrorCode))
def test_every_message_can_be_filled_in(error_code: ErrorCode) -> None:
    fields = {name: SAMPLES[name] for name in fields_of(error_code)}

    message = error_code.message(**fields)

    assert "{" not in message
    assert message
    for name in fields:
        with pytest.raises(KeyError):
            error_code.message(**{key: value for key, value in fields.items() if key != name})


def test_engine_failures_say_so_and_others_do_not() -> None:
    assert error_reply(ErrorCode.NUMERIC_OVERFLOW, key="n") == ErrorReply(
        "ENG-016", "Numeric Overflow", "engine failure: numeric overflow for key 'n'"
    )
    assert error_reply(ErrorCode.TRANSACTION_EXPIRED, seconds=30) == ErrorReply(
        "SRV-034", "Transaction Expired", "transaction expired after 30 seconds"
    )


def test_numbers_are_written_as_users_know_them() -> None:
    assert ErrorCode.FRAME_CHECKSUM_MISMATCH.message(expected=5, actual=0x3495003C) == (
        "frame checksum mismatch: expected 0x00000005, got 0x3495003C"
    )
    assert ErrorCode.UNKNOWN_OPCODE.message(opcode=0) == "unknown opcode: 0x00"
    assert ErrorCode.UNSUPPORTED_FRAME_FLAGS.message(flags=0x8A) == "unsupported frame flags: 0x8a"


def test_what_may_be_retried_and_what_is_unknown() -> None:
    by_aftermath = {
        aftermath: {code.code for code in ErrorCode if code.aftermath is aftermath}
        for aftermath in Aftermath
    }

    assert by_aftermath[Aftermath.RETRY] == {
        "SRV-003",
        "SRV-012",
        "SRV-031",
        "SRV-033",
        "SRV-037",
    }
    assert by_aftermath[Aftermath.UNKNOWN] == {
        "CLI-006",
        "ENG-002",
        "SRV-005",
        "SRV-035",
        "SRV-036",
        "TRN-007",
        "TRN-013",
    }
    assert not any(code.retryable and code.outcome_unknown for code in ErrorCode)


def test_the_base_of_all_exceptions_is_abstract() -> None:
    with pytest.raises(TypeError, match="abstract"):
        ProtocolError(ErrorCode.INVALID_FRAME, "invalid frame")


@pytest.mark.parametrize("kind", [LocalProtocolError, RemoteProtocolError, CommandError])
def test_exceptions_carry_their_code_and_survive_copying(kind: type[ProtocolError]) -> None:
    error = kind.of(ErrorCode.PROTOCOL_STATE_VIOLATION, detail="expected client hello")

    for same in (error, copy.copy(error), pickle.loads(pickle.dumps(error))):
        assert type(same) is kind
        assert same.error_code is ErrorCode.PROTOCOL_STATE_VIOLATION
        assert str(same) == "protocol state violation: expected client hello"
        assert same.described == (
            "[TRN-018] Protocol State Violation: protocol state violation: expected client hello"
        )
