"""Drives a `Failover` on blocking connections."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from vaylix_client._base.forks import random_fraction
from vaylix_client._connection.failover import LEFT
from vaylix_client.errors import ClientError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_client._call import Outcome
    from vaylix_client._connection.failover import Failover
    from vaylix_client._connection.lost_requests import LostRequests
    from vaylix_client.blocking._link import SocketLink


def fail_over(
    failover: Failover,
    link: SocketLink,
    connect: Callable[[float], SocketLink],
    send: Callable[[SocketLink, int], Sequence[Outcome]],
) -> list[Outcome]:
    """Return the final outcomes of calls that were sent on `link`.

    `connect` replaces a lost connection before a deadline. `send` sends the calls from a position.
    """
    while link.recovers and failover.is_due(lost := link.lost_requests):
        link.abort(LEFT)
        successor = _reconnect(failover, lost, connect)
        # A greenlet goes on in a forked process, too.
        if successor is None or not link.recovers:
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
    while (pause := failover.pause(time.monotonic(), random_fraction())) is not None:
        time.sleep(pause)
        try:
            link = connect(failover.deadline)
        except ClientError as error:
            failover.on_dial_error(error, lost)
            continue
        if lost is not None and not lost.is_decided:
            link.ask_about(lost, failover.deadline)
        if lost is None or lost.is_decided:
            return link
        link.abort(LEFT)
    return None
