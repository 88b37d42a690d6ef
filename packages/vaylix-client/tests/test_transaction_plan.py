"""The exchange between MULTI and EXEC applies all commands or none, whatever the answers are."""

import pytest

from vaylix_client._commands.transaction import TransactionPlan
from vaylix_client._connection.session import Cause
from vaylix_client.errors import (
    InvalidCallError,
    NotSentError,
    OutcomeUnknownError,
    PermissionDeniedError,
    RateLimitedError,
    ServerError,
    TransactionExpiredError,
    UnconfirmedError,
)
from vaylix_protocol import (
    Discard,
    ErrorCode,
    Exec,
    ExecResults,
    Get,
    Integer,
    Multi,
    NotFound,
    Ok,
    Queued,
    Set,
    Value,
    error_reply,
)

COMMANDS = (Set(b"k", b"v"), Get(b"k"))
UNTIL_EXEC = (Ok(), Queued(), Queued())
LOST = Cause.end_of_stream().outcome_unknown(reads_only=False)
NOT_SENT = Cause.end_of_stream().not_sent()
GONE = error_reply(ErrorCode.NO_TRANSACTION)


def play(*answers):
    """Return a plan that has ended with the last answer, and what it has sent."""
    plan, sent = TransactionPlan(COMMANDS), []
    for answer in answers:
        assert plan.command is not None, "the plan ended early"
        assert plan.must_close, "an unfinished transaction must not outlive its driver"
        sent.append(plan.command)
        plan.advance(answer)
    assert plan.command is None, "the plan wants to go on"
    return plan, sent


def test_each_request_waits_for_the_answer_to_the_one_before():
    executed = ExecResults((Ok(), Value(b"v")))
    plan, sent = play(*UNTIL_EXEC, executed)
    assert sent == [Multi(), *COMMANDS, Exec()]
    assert plan.result() == executed
    assert not plan.must_close


@pytest.mark.parametrize(
    "results",
    [(), (Ok(),), (Ok(), NotFound(), Ok()), (Ok(), Integer(1)), (NotFound(), NotFound())],
)
def test_results_that_do_not_fit_the_commands_are_an_unknown_outcome(results):
    plan, _ = play(*UNTIL_EXEC, ExecResults(results))
    error = plan.result()
    assert (type(error), error.code, error.retryable) == (OutcomeUnknownError, "TRN-008", False)
    assert plan.must_close


def test_nothing_follows_a_refused_multi():
    plan, _ = play(error_reply(ErrorCode.RATE_LIMITED))
    assert isinstance(plan.result(), RateLimitedError)
    assert not plan.must_close


@pytest.mark.parametrize(
    ("refusal", "discarded", "error"),
    [
        (error_reply(ErrorCode.PERMISSION_DENIED), Ok(), PermissionDeniedError),
        (InvalidCallError("TRN-008", "Corrupted Payload", "x"), Ok(), InvalidCallError),
        (error_reply(ErrorCode.TRANSACTION_EXPIRED, seconds=30), GONE, TransactionExpiredError),
    ],
)
def test_only_discard_follows_a_refused_command(refusal, discarded, error):
    plan, sent = play(Ok(), refusal, discarded)
    assert sent == [Multi(), COMMANDS[0], Discard()]
    assert isinstance(plan.result(), error)
    assert not plan.must_close


@pytest.mark.parametrize(
    "code", [ErrorCode.ACK_UNAVAILABLE, ErrorCode.MAINTENANCE_MODE, ErrorCode.NOT_AN_INTEGER]
)
@pytest.mark.parametrize("discarded", [Ok(), GONE])
def test_discard_follows_a_failed_exec_whether_it_took_the_queue_or_not(code, discarded):
    fields = {"key": "k", "value": "v"} if code is ErrorCode.NOT_AN_INTEGER else {}
    plan, sent = play(*UNTIL_EXEC, error_reply(code, **fields), discarded)
    assert sent[-1] == Discard()
    error = plan.result()
    assert isinstance(error, ServerError)
    assert error.code == code.code
    assert isinstance(error, UnconfirmedError) == (code is ErrorCode.ACK_UNAVAILABLE)
    assert not plan.must_close


def test_a_refused_discard_leaves_a_connection_that_must_be_closed():
    refusal = error_reply(ErrorCode.MAINTENANCE_MODE)
    plan, _ = play(*UNTIL_EXEC, refusal, refusal)
    assert plan.must_close


@pytest.mark.parametrize(
    "answers",
    [[LOST], [Ok(), LOST, NOT_SENT], [Ok(), Queued(), LOST, NOT_SENT], [Ok(), NOT_SENT, NOT_SENT]],
    ids=["multi", "first command", "second command", "nothing"],
)
def test_a_transaction_that_is_interrupted_before_exec_was_not_executed(answers):
    error = play(*answers)[0].result()
    assert isinstance(error, NotSentError)
    assert error.retryable
    assert "transaction not executed" in str(error)


def test_the_outcome_is_unknown_only_from_exec_on():
    plan, cause = TransactionPlan(COMMANDS), Cause.timeout(1.0)
    for answer in UNTIL_EXEC:
        assert isinstance(plan.interruption(cause), NotSentError)
        assert "--max-request-payload-bytes" in plan.interruption(cause).hint
        plan.advance(answer)
    assert isinstance(plan.interruption(cause), OutcomeUnknownError)
    plan.advance(LOST)
    assert plan.result() is LOST


@pytest.mark.parametrize("answered", range(len(UNTIL_EXEC)))
def test_an_abandoned_transaction_is_discarded_unless_exec_has_left(answered):
    plan = TransactionPlan(COMMANDS)
    for answer in UNTIL_EXEC[:answered]:
        plan.advance(answer)
    plan.abandon()
    plan.advance(UNTIL_EXEC[answered])
    assert plan.command == Discard()
    plan.advance(Ok())
    assert plan.command is None
    assert isinstance(plan.result(), NotSentError)
