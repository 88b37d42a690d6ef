"""Drives a `Failover` under asyncio, where the calls of one connection each have their own."""

from __future__ import annotations

import asyncio
import time
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING

from vaylix_client._aio import timeouts
from vaylix_client._aio.dial import dial
from vaylix_client._base.forks import random_fraction
from vaylix_client._connection.failover import LEFT
from vaylix_client.errors import ClientError
from vaylix_protocol import Health

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from vaylix_client._aio.link import Link
    from vaylix_client._base.logins import Login
    from vaylix_client._call import Outcome
    from vaylix_client._connection.failover import Failover
    from vaylix_client._connection.lost_requests import LostRequests
    from vaylix_client._connection.search import Attempt
    from vaylix_protocol import Command


async def fail_over(
    failover: Failover,
    link: Link,
    replace: Callable[[Link, float], Awaitable[Link]],
    send: Callable[[Link, int], Awaitable[Sequence[Outcome]]],
) -> list[Outcome]:
    """Return the final outcomes of calls that were sent on `link`.

    `replace` returns the successor of a connection before a deadline. `send` sends the calls from
    a position.
    """
    while link.fails_over and failover.is_due(lost := link.lost_requests):
        successor = None
        with suppress(TimeoutError), nullcontext() if lost is None else lost.recovering():
            async with timeouts.timeout(failover.deadline - time.monotonic()):
                successor = await _reconnect(failover, link, lost, replace)
        if successor is None:
            break
        failover.resolve(lost)
        if (first := failover.tail()) is None:
            break
        link = successor
        failover.outcomes[first:] = await send(link, first)
    return failover.outcomes


async def _reconnect(
    failover: Failover,
    link: Link,
    lost: LostRequests | None,
    replace: Callable[[Link, float], Awaitable[Link]],
) -> Link | None:
    """Return a new connection, once the lost requests are decided; None if the time is over."""
    # Outside of the lock, or the pauses of all calls would add up.
    if not await _pause(failover):
        return None
    async with link.recovery_lock:
        is_kept = False
        while True:
            try:
                if not is_kept:
                    link = await replace(link, failover.deadline)
                    failover.on_connected(time.monotonic())
            except ClientError as error:
                failover.on_dial_error(error, lost)
            else:
                if await _ask(failover, link, lost):
                    return link
                is_kept = link.is_usable and failover.keeps_connection(
                    link.origin, time.monotonic()
                )
            if not await _pause(failover):
                return None


async def _ask(failover: Failover, link: Link, lost: LostRequests | None) -> bool:
    """Return whether the calls can go on at the node of a new connection."""
    if failover.awaits_leader(link.origin):
        await link.exchange(Health(), reads_only=True)
    if failover.awaits_leader(link.origin):
        return False
    if lost is not None and (question := lost.question(link.origin)) is not None:
        lost.take(await link.exchange(question, reads_only=False))
        for attempt in failover.other_nodes(lost, link.address, time.monotonic):
            lost.take_from_other(attempt.node.address, await _ask_at(attempt, link.login, question))
    return lost is None or lost.is_decided


async def _ask_at(attempt: Attempt, login: Login, question: Command) -> Outcome:
    latest = time.monotonic() + attempt.limited.connect_timeout_seconds
    try:
        link = await dial(attempt.limited, login, attempt.hello_seconds)
    except ClientError as error:
        return error
    try:
        return await link.exchange(question, reads_only=False, latest=latest)
    finally:
        link.abort(LEFT)


async def _pause(failover: Failover) -> bool:
    seconds = failover.pause(time.monotonic(), random_fraction())
    if seconds:
        await asyncio.sleep(seconds)
    return seconds is not None
