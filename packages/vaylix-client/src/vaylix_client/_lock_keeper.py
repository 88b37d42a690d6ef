"""Renewal of the locks of an asyncio client or pool, on a connection of their own.

A lock costs a timer. The connection is made for the first renewal, so short locks need none.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from vaylix_client import _lock_clock as clock
from vaylix_client._dial import dial_leader
from vaylix_client._forks import watch_forks
from vaylix_client._lease import reply_seconds
from vaylix_client._lock_base import CLOSED
from vaylix_client._lock_steps import ABANDON_SECONDS
from vaylix_client._session import Cause
from vaylix_client.errors import ClientError

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from vaylix_client._lease import Lease
    from vaylix_client._link import Link
    from vaylix_client._route import Route
    from vaylix_client._session import Outcome

__all__ = ["LockKeeper"]

# Timers do not count a suspend, so the clock is read at least this often.
_POLL_SECONDS_MAX: Final = 0.5
_POLL_SECONDS_RENEWING: Final = 0.02


class LockKeeper:
    """Belongs to one client or pool. `login` is what its next connection uses."""

    def __init__(self, route: Route, login: tuple[str, str] | None) -> None:
        self.login = login
        self._is_closed = False
        self._route = route
        self._start_empty()
        watch_forks(self)

    def after_fork(self) -> None:
        """Leave locks and connection to the parent. Called in a child process."""
        self._start_empty()

    def _start_empty(self) -> None:
        self._held: dict[Lease, tuple[Callable[[], None], asyncio.TimerHandle]] = {}
        self._link: Link | None = None
        self._link_login = self.login
        self._renewing: asyncio.Task[None] | None = None
        self._cleanups: set[asyncio.Task[None]] = set()

    def add(self, lease: Lease, on_loss: Callable[[], None]) -> None:
        """Renew a lease until it is removed or lost."""
        if self._is_closed:
            lease.lose(CLOSED)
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
        self._held[lease] = (on_loss, loop.call_later(seconds, self._tick, lease))

    def remove(self, lease: Lease) -> None:
        """Stop renewing a lease."""
        held = self._held.pop(lease, None)
        if held is not None:
            held[1].cancel()

    async def clean_up(self, release: Coroutine[None, None, None]) -> None:
        """Wait briefly for a release, which goes on even if the caller is cancelled again."""
        task = asyncio.create_task(release)
        self._cleanups.add(task)
        task.add_done_callback(self._cleanups.discard)
        await asyncio.wait({task}, timeout=ABANDON_SECONDS)

    async def close(self) -> None:
        """Let releases finish, and report the locks that are still held as lost."""
        self._is_closed = True
        for lease in list(self._held):
            self._tick(lease)
        loop = asyncio.get_running_loop()
        tasks = {task for task in self._cleanups if task.get_loop() is loop}
        try:
            if tasks:
                await asyncio.wait(tasks, timeout=ABANDON_SECONDS)
        finally:
            if self._renewing is not None and not self._renewing.done():
                tasks.add(self._renewing)
            for task in tasks:
                task.cancel()
            if self._link is not None and self._link.is_of_this_loop:
                await self._link.close()
            if tasks:
                await asyncio.wait(tasks)

    def _tick(self, lease: Lease) -> None:
        if lease in self._held:
            on_loss, _ = self._held[lease]
            self.remove(lease)
            self.add(lease, on_loss)

    def _due(self) -> list[Lease]:
        now = clock.now()
        return [lease for lease in self._held if lease.is_due(now)]

    def _reply_seconds(self) -> float:
        return reply_seconds(self._held, clock.now())

    async def _renew(self) -> None:
        while self._due():
            link = self._usable_link() or await self._connect()
            if link is not None:
                # Asked again: a lease that was lost while connecting must not be prolonged.
                due, seconds = self._due(), self._reply_seconds()
                await asyncio.gather(*(self._renew_one(link, lease, seconds) for lease in due))

    async def _renew_one(self, link: Link, lease: Lease, seconds: float) -> None:
        sent_at = clock.now()
        try:
            async with asyncio.timeout(seconds):
                outcome = await link.exchange(lease.renewal().command, reads_only=False)
        except TimeoutError:
            outcome = Cause.timeout(round(seconds, 2)).outcome_unknown(reads_only=False)
        fault = self._settle(lease, outcome, sent_at)
        if fault is not None:
            self._route.note_refusal(fault)
            link.abort(Cause.io_error("a renewal has failed"))

    def _settle(self, lease: Lease, outcome: Outcome, sent_at: float) -> ClientError | None:
        fault = lease.on_renewal(outcome, sent_at, clock.now())
        self._tick(lease)
        return fault

    async def _connect(self) -> Link | None:
        old, login = self._link, self.login
        if old is not None and old.is_of_this_loop:
            old.abort(Cause.io_error("it was replaced"))
        left_address = None if old is None else old.address
        try:
            self._link = await dial_leader(self._route, login, left_address, self._reply_seconds)
        except ClientError as error:
            for lease in self._due():
                self._settle(lease, error, clock.now())
            return None
        self._link_login = login
        return self._link

    def _usable_link(self) -> Link | None:
        link = self._link
        if link is None or not (link.is_usable and link.is_of_this_loop):
            return None
        return link if self._link_login == self.login else None
