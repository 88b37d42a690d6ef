"""Which calls are repeated, and how long the pauses before that are."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from vaylix_client import ClientError, NotSentError
from vaylix_client._commands.data_commands import DataCommands
from vaylix_client._connection.retry import backoff_seconds, election_pause_seconds, is_repeated

if TYPE_CHECKING:
    from vaylix_client import Call

READ = DataCommands.get("k")
WRITE = DataCommands.set("k", "v")
FLEETING = NotSentError("TRN-013", "name", "gone", retryable=True)
LASTING = NotSentError("TRN-013", "name", "gone", retryable=False)


def test_pauses_double_up_to_a_second_and_stay_there() -> None:
    attempts = (1, 2, 3, 4, 5, 6, 7, 1024, 1025, 1_000_000)
    pauses = [backoff_seconds(count, 0) for count in attempts]
    assert pauses == [0.05, 0.1, 0.2, 0.4, 0.8, 1, 1, 1, 1, 1]


def test_jitter_shortens_a_pause_by_up_to_a_half() -> None:
    assert [backoff_seconds(9, jitter) for jitter in (0, 0.5, 1)] == [1, 0.75, 0.5]


def test_pauses_stay_short_for_the_time_of_an_election() -> None:
    pauses = [election_pause_seconds(waited, 0) for waited in (0, 1, 1.5, 2, 3, 3600)]
    assert pauses == [0.05, 0.05, 0.25, 0.5, 1, 1]


def test_the_last_try_is_the_one_behind_the_last_repetition_allowed() -> None:
    assert is_repeated(READ, FLEETING, 2, 2)
    assert not is_repeated(READ, FLEETING, 3, 2)


@pytest.mark.parametrize(("call", "error"), [(WRITE, FLEETING), (READ, LASTING)])
def test_neither_a_write_nor_what_would_fail_again_is_repeated(
    call: Call[object], error: ClientError
) -> None:
    assert not is_repeated(call, error, 1, 9)
