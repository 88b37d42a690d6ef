"""Renewal of the locks of an asyncio client or pool, on a connection of their own.

A lock costs a timer. The connection is made for the first renewal, so short locks need none.
While it cannot be made, renewals fall back to the connections of the application.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_client._aio import timeouts
from vaylix_client._aio.dial import dial_leader
from vaylix_client._base.forks import check_fork, random_fraction, watch_forks
from vaylix_client._base.logins import IS_BACKGROUND, Login
from vaylix_client._connection.session import Cause
from vaylix_client._locks import lock_clock as clock
from vaylix_client._locks.lease import CLOSED, RELEASE_SECONDS, dial_seconds, reply_seconds
from vaylix_client._locks.lock_queue import LockQueue, LockQueues
from vaylix_client._locks.lock_steps import ABANDON_SECONDS
from vaylix_client.errors import ClientError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from vaylix_client._aio.link import Link
    from vaylix_client._connection.route import Route
    from vaylix_client._locks.lease import Lease


# Timers do not count a suspend, so the clock is read at least this often.
_POLL_SECONDS_MAX: Final = 0.5
_POLL_SECONDS_RENEWING: Final = 0.02
_POLL_SECONDS_CLOSING: Final = 0.005


class _Held(NamedTuple):
    on_loss: Callable[[], None]
    fall_back: Callable[[float], Awaitable[None]]
    timer: asyncio.TimerHandle


class LockKeeper:
    """Belongs to one client or pool. `login` is what its next connection uses."""

    def __init__(self, route: Route, login: Login) -> None:
        self.login = login
        self._is_closed = False
        self._route = route
        self._start_empty()
        watch_forks(self)

    def after_fork(self) -> None:
        """Leave locks and connection to the parent. Called in a child process."""
        self._start_empty()

    def _start_empty(self) -> None:
        self._held: dict[Lease, _Held] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._queues = LockQueues(asyncio.Lock)
        self._link: Link | None = None
        self._link_login = self.login
        self._renewing: asyncio.Task[None] | None = None
        self._cleanups: set[asyncio.Task[None]] = set()

    def join(self, lease: Lease) -> LockQueue[asyncio.Lock]:
        """Queue a lease that is to be acquired. It stays in the queue until `leave`."""
        check_fork()
        if self._loop is not asyncio.get_running_loop():
            # A mutex works in one event loop only.
            self._loop, self._queues = asyncio.get_running_loop(), LockQueues(asyncio.Lock)
        if self._is_closed:
            lease.lose(CLOSED)
        return self._queues.join(lease)

    def leave(self, lease: Lease) -> None:
        """Undo `join`."""
        self._queues.leave(lease)

    def add(
        self,
        lease: Lease,
        on_loss: Callable[[], None],
        fall_back: Callable[[float], Awaitable[None]],
    ) -> None:
        """Renew a lease until it is removed or lost.

        `fall_back` renews it on a connection of the application, until a monotonic deadline.
        """
        now = clock.now()
        if lease.is_lost(now):
            on_loss()
            return
        loop = asyncio.get_running_loop()
        seconds = lease.renew_at - now
        if seconds <= 0:
            seconds = _POLL_SECONDS_RENEWING
            if self._renewing is None or self._renewing.done():
                self._renewing = loop.create_task(self._renew())
        seconds = min(seconds, lease.valid_until - now, _POLL_SECONDS_MAX)
        self._held[lease] = _Held(on_loss, fall_back, loop.call_later(seconds, self._tick, lease))

    def remove(self, lease: Lease) -> None:
        """Stop renewing a lease."""
        held = self._held.pop(lease, None)
        if held is not None:
            held.timer.cancel()

    async def clean_up(self, release: Coroutine[None, None, None]) -> None:
        """Wait briefly for a release, which goes on even if the caller is cancelled again."""
        task = asyncio.create_task(release)
        self._cleanups.add(task)
        task.add_done_callback(self._cleanups.discard)
        await asyncio.wait({task}, timeout=ABANDON_SECONDS)

    async def close(self) -> None:
        """Report the locks that are still held as lost, and let releases finish."""
        check_fork()
        self._is_closed = True
        self._queues.close()
        for lease in list(self._held):
            lease.lose(CLOSED)
            self._tick(lease)
        loop, closer = asyncio.get_running_loop(), asyncio.current_task()
        started = loop.time()
        try:
            while (waited := loop.time() - started) < RELEASE_SECONDS and (  # noqa: ASYNC110
                self._cleanups_of(loop) or self._queues.delays_close(closer, waited)
            ):
                await asyncio.sleep(_POLL_SECONDS_CLOSING)
        finally:
            tasks = self._cleanups_of(loop)
            if self._renewing is not None and not self._renewing.done():
                tasks.add(self._renewing)
            for task in tasks:
                task.cancel()
            if self._link is not None and self._link.is_of_this_loop:
                await self._link.close()
            if tasks:
                await asyncio.wait(tasks)

    def _cleanups_of(self, loop: asyncio.AbstractEventLoop) -> set[asyncio.Task[None]]:
        return {task for task in self._cleanups if task.get_loop() is loop}

    def _tick(self, lease: Lease) -> None:
        if lease in self._held:
            on_loss, fall_back, _ = self._held[lease]
            self.remove(lease)
            self.add(lease, on_loss, fall_back)

    def _due(self) -> list[Lease]:
        now = clock.now()
        return [lease for lease in self._held if lease.is_due(now)]

    def _reply_seconds(self) -> float:
        return reply_seconds(self._held, clock.now())

    async def _renew(self) -> None:
        IS_BACKGROUND.set(True)
        while self._due():
            link = self._usable_link() or await self._connect()
            # Asked again: a lease that was lost while connecting must not be prolonged.
            due, seconds = self._due(), self._reply_seconds()
            if link is None:
                deadline = time.monotonic() + seconds
                await asyncio.gather(*(self._held[lease].fall_back(deadline) for lease in due))
                for lease in due:
                    self._tick(lease)
            else:
                await asyncio.gather(*(self._renew_one(link, lease, seconds) for lease in due))

    async def _renew_one(self, link: Link, lease: Lease, seconds: float) -> None:
        sent_at = clock.now()
        try:
            async with timeouts.timeout(seconds):
                outcome = await link.exchange(lease.renewal().command, reads_only=False)
        except TimeoutError:
            outcome = Cause.timeout(round(seconds, 2)).outcome_unknown(reads_only=False)
        fault = lease.on_renewal(outcome, sent_at, clock.now(), random_fraction())
        self._tick(lease)
        if fault is not None:
            self._route.note_refusal(fault)
            link.abort(Cause.io_error("a renewal has failed"))

    async def _connect(self) -> Link | None:
        old, login = self._link, self.login
        if old is not None and old.is_of_this_loop:
            old.abort(Cause.io_error("it was replaced"))
        left_address = None if old is None else old.address
        deadline = time.monotonic() + dial_seconds(self._held, clock.now())
        try:
            self._link = await dial_leader(
                self._route, login, left_address, self._reply_seconds, deadline
            )
        except ClientError:
            return None
        if self._link.origin is not None:
            # A guard makes a late renewal harmless, and a close would use up the time of the next.
            self._link.origin.exempt_from_order()
        self._link_login = login
        return self._link

    def _usable_link(self) -> Link | None:
        link = self._link
        if link is None or not (link.is_usable and link.is_of_this_loop):
            return None
        return link if self._link_login == self.login else None
