"""Which calls are sent again after a connection with an origin is lost."""

import pytest

from vaylix_client._base.settings import Settings
from vaylix_client._connection.failover import Failover
from vaylix_client._connection.lost_requests import LostRequest, LostRequests
from vaylix_client._connection.origin import Origin
from vaylix_client._connection.route import Route
from vaylix_client._connection.session import Cause
from vaylix_client.errors import NotSentError, OutcomeUnknownError
from vaylix_protocol import CreateRole, Entries, ErrorCode, Get, Incr, Integer, refusals
from vaylix_protocol.recovery import write_entry

FORGOTTEN = ErrorCode.ACK_UNAVAILABLE.reply("this node does not remember")
READ, WRITE = Get(b"k"), Incr(b"k")


def lose(*commands, index=None):
    errors = [
        Cause.end_of_stream().outcome_unknown(reads_only=each.reads_only) for each in commands
    ]
    requests = [
        LostRequest(bytes([at] * 16), command, errors[at], index)
        for at, command in enumerate(commands)
        if not isinstance(command, CreateRole)
    ]
    failover = Failover(commands, errors, Route(Settings()), now=0, deadline=30)
    return LostRequests(Origin(bytes(16)), requests), failover


def applied(*positions):
    return Entries(tuple(write_entry(bytes([at] * 16), Integer(1)) for at in positions))


@pytest.mark.parametrize(
    ("commands", "answer", "kinds", "tail"),
    [
        ((WRITE, WRITE), applied(0), [Integer, NotSentError], 1),
        ((WRITE, READ), applied(0), [Integer, OutcomeUnknownError], 1),
        ((WRITE, WRITE), applied(1), [NotSentError, Integer], None),
        ((READ, WRITE), applied(1), [OutcomeUnknownError, Integer], None),
        ((CreateRole("r"), WRITE), applied(), [OutcomeUnknownError, NotSentError], None),
        ((WRITE, READ), FORGOTTEN, [OutcomeUnknownError, OutcomeUnknownError], None),
    ],
)
def test_only_a_tail_without_effects_is_sent_again(commands, answer, kinds, tail):
    lost, failover = lose(*commands)
    lost.take(answer)
    failover.resolve(lost)
    assert (list(map(type, failover.outcomes)), failover.tail()) == (kinds, tail)


def test_a_call_that_has_timed_out_is_not_sent_again():
    outcomes = [Cause.timeout(1).not_sent()]
    assert not Failover([WRITE], outcomes, Route(Settings()), now=0, deadline=30).is_due(None)


def test_several_nodes_are_asked():
    lost, _ = lose(WRITE, index=7)
    for _ in range(4):
        assert not lost.is_decided
        assert lost.question(Origin(b"")).index == 7
        lost.take(FORGOTTEN)
    assert lost.is_decided


def test_each_other_node_is_asked_until_it_cannot_tell_or_one_does():
    def ask_others(answers):
        lost.take(cannot_tell)
        asked = []
        for attempt in failover.other_nodes(lost, "a:1", lambda: 0):
            asked.append(attempt.node.address)
            lost.take_from_other(asked[-1], answers.pop(0))
        return asked

    lost, _ = lose(WRITE)
    route = Route(Settings(host="a", port=1, other_hosts=(("b", 1), ("c", 1), ("d", 1))))
    failover = Failover([WRITE], [], route, now=0, deadline=30)
    cannot_tell, down = refusals.unrecoverable("restarted"), Cause.end_of_stream().not_connected()
    assert ask_others([cannot_tell, down, down]) == ["b:1", "c:1", "d:1"]
    assert not lost.is_decided
    assert ask_others([applied(0)]) == ["c:1"]
    assert lost.is_decided
