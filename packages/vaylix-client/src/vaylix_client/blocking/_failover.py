"""Drives a `Failover` on blocking connections."""

from __future__ import annotations

import time
from contextlib import nullcontext
from typing import TYPE_CHECKING

from vaylix_client._base.forks import random_fraction
from vaylix_client._connection.failover import LEFT
from vaylix_client.blocking._dial import dial
from vaylix_client.blocking._link import RawCommand
from vaylix_client.errors import ClientError
from vaylix_protocol import Health

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_client._base.logins import Login
    from vaylix_client._call import Outcome
    from vaylix_client._connection.failover import Failover
    from vaylix_client._connection.lost_requests import LostRequests
    from vaylix_client._connection.search import Attempt
    from vaylix_client.blocking._link import SocketLink
    from vaylix_protocol import Command


def fail_over(
    failover: Failover,
    link: SocketLink,
    connect: Callable[[float], SocketLink],
    send: Callable[[SocketLink, int], Sequence[Outcome]],
) -> list[Outcome]:
    """Return the final outcomes of calls that were sent on `link`.

    `connect` replaces a lost connection before a deadline. `send` sends the calls from a position.
    """
    while link.fails_over and failover.is_due(lost := link.lost_requests):
        link.abort(LEFT)
        with nullcontext() if lost is None else lost.recovering():
            successor = _reconnect(failover, lost, connect)
        # A greenlet goes on in a forked process, too.
        if successor is None or not link.fails_over:
            break
        failover.resolve(lost)
        if (first := failover.tail()) is None:
            break
        link = successor
        failover.outcomes[first:] = send(link, first)
    return failover.outcomes


def _reconnect(
    failover: Failover, lost: LostRequests | None, connect: Callable[[float], SocketLink]
) -> SocketLink | None:
    """Return a new connection, once the lost requests are decided; None if the time is over."""
    link: SocketLink | None = None
    while (pause := failover.pause(time.monotonic(), random_fraction())) is not None:
        time.sleep(pause)
        if link is None or not link.is_usable:
            try:
                link = connect(failover.deadline)
            except ClientError as error:
                failover.on_dial_error(error, lost)
                continue
            failover.on_connected(time.monotonic())
        if _ask(failover, link, lost):
            return link
        if not failover.keeps_connection(link.origin, time.monotonic()):
            link.abort(LEFT)
    # It lacks the open transaction of a shell.
    if link is not None:
        link.abort(LEFT)
    return None


def _ask(failover: Failover, link: SocketLink, lost: LostRequests | None) -> bool:
    """Return whether the calls can go on at the node of a new connection."""
    if failover.awaits_leader(link.origin):
        link.exchange_all([RawCommand(Health(), reads_only=True)], None, failover.deadline)
    if failover.awaits_leader(link.origin):
        return False
    if lost is not None and (question := lost.question(link.origin)) is not None:
        lost.take(link.exchange_all([RawCommand(question)], None, failover.deadline)[0])
        for attempt in failover.other_nodes(lost, link.address, time.monotonic):
            lost.take_from_other(attempt.node.address, _ask_at(attempt, link.login, question))
    return lost is None or lost.is_decided


def _ask_at(attempt: Attempt, login: Login, question: Command) -> Outcome:
    latest = time.monotonic() + attempt.limited.connect_timeout_seconds
    try:
        link = dial(attempt.limited, login, attempt.hello_seconds)
    except ClientError as error:
        return error
    try:
        return link.exchange_all([RawCommand(question)], None, latest)[0]
    finally:
        link.abort(LEFT)
