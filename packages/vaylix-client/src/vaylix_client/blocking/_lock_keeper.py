"""Renewal of the locks of a blocking client or pool: one thread, on a connection of its own.

The first lock starts the thread, and the first renewal makes the connection. Both end when no lock
has been taken for a while. The threads share no mutex, for the reason that `_semaphore` gives: each
change is one operation of a dict or a queue.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from math import inf
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Final

from vaylix_client import _lock_clock as clock
from vaylix_client._forks import watch_forks
from vaylix_client._lease import reply_seconds
from vaylix_client._lock_base import CLOSED
from vaylix_client._session import Cause
from vaylix_client.blocking._dial import dial_leader
from vaylix_client.errors import CallTimeoutError, ClientError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_client._lease import Lease
    from vaylix_client._route import Route
    from vaylix_client._session import Outcome
    from vaylix_client.blocking._link import SocketLink

__all__ = ["LockKeeper"]

# Timeouts do not count a suspend, so the clock is read at least this often.
_POLL_SECONDS: Final = 0.5
_IDLE_SECONDS: Final = 60.0
# A thread that is connecting cannot be interrupted; it ends by itself afterwards.
_JOIN_SECONDS: Final = 0.5
_THREAD: Final = "thread"


class LockKeeper:
    """Belongs to one client or pool. `login` is what its next connection uses. Thread-safe."""

    def __init__(self, route: Route, login: tuple[str, str] | None) -> None:
        self.login = login
        self._route = route
        self._is_closed = False
        self._link: SocketLink | None = None
        self._link_login = login
        self._start_empty()
        watch_forks(self)

    def _start_empty(self) -> None:
        self._held: dict[Lease, Callable[[], None]] = {}
        # At most one entry; `setdefault` decides which of several new threads stays.
        self._running: dict[str, threading.Thread] = {}
        self._wakeup: SimpleQueue[None] = SimpleQueue()
        self._wakes_at = inf
        self._used_at = -inf

    def after_fork(self) -> None:
        """Leave locks, thread and connection to the parent. Called in a child process."""
        self._start_empty()
        self._drop_link()

    def add(self, lease: Lease, on_loss: Callable[[], None]) -> None:
        """Renew a lease until it ends or is lost; `on_loss` may be called in any thread."""
        self._held[lease] = on_loss
        self._used_at = clock.now()
        if self._is_closed:
            self.close()
        elif not self._running:
            self._start_thread()
        elif lease.renew_at < self._wakes_at and self._wakeup.empty():
            self._wakeup.put(None)

    def remove(self, lease: Lease) -> None:
        """Forget a lease."""
        self._held.pop(lease, None)

    def close(self) -> None:
        """End the thread, and report the locks that are still held as lost."""
        self._is_closed = True
        for lease, on_loss in self._held.copy().items():
            self.remove(lease)
            lease.lose(CLOSED)
            on_loss()
        thread = self._running.get(_THREAD)
        if thread is not None and thread.is_alive():
            self._wakeup.put(None)
            thread.join(_JOIN_SECONDS)

    def _start_thread(self) -> None:
        thread = threading.Thread(target=self._serve, name="vaylix-locks", daemon=True)
        if self._running.setdefault(_THREAD, thread) is not thread:
            return
        try:
            thread.start()
        except BaseException:
            self._running.clear()
            raise

    def _serve(self) -> None:
        this = threading.current_thread()
        while self._running.setdefault(_THREAD, this) is this:
            try:
                while not self._is_closed and clock.now() < self._used_at + _IDLE_SECONDS:
                    self._renew_or_sleep()
            finally:
                self._drop_link()
                self._running.clear()
            # A lease that was added just now has relied on this thread.
            if self._is_closed or not self._held:
                return
            self._used_at = clock.now()

    def _renew_or_sleep(self) -> None:
        # From here on a new lease is either in the copy, or wakes this thread.
        self._wakes_at = inf
        now, held = clock.now(), []
        for lease, on_loss in self._held.copy().items():
            if lease.is_ended:
                self.remove(lease)
            elif lease.is_lost(now):
                self.remove(lease)
                on_loss()
            else:
                held.append(lease)
                self._used_at = now
        due = [lease for lease in held if lease.is_due(now)]
        if due:
            self._renew(due)
            return
        self._wakes_at = min([now + _POLL_SECONDS, *(lease.renew_at for lease in held)])
        with suppress(Empty):
            self._wakeup.get(timeout=max(0.0, self._wakes_at - now))

    def _renew(self, due: Sequence[Lease]) -> None:
        outcomes: Sequence[Outcome]
        try:
            link = self._connected()
        except ClientError as error:
            sent_at, outcomes = clock.now(), [error] * len(due)
        else:
            sent_at = clock.now()
            due = [lease for lease in due if lease.is_due(sent_at)]
            seconds = self._reply_seconds()
            calls = [lease.renewal() for lease in due]
            # The connection would name the call timeout of the application.
            late = Cause.timeout(round(seconds, 2)).outcome_unknown(reads_only=False)
            outcomes = [
                late if isinstance(outcome, CallTimeoutError) else outcome
                for outcome in link.exchange_all(calls, seconds)
            ]
        for lease, outcome in zip(due, outcomes, strict=True):
            fault = lease.on_renewal(outcome, sent_at, clock.now())
            if fault is not None:
                self._route.note_refusal(fault)
                self._drop_link()

    def _reply_seconds(self) -> float:
        return reply_seconds(self._held.copy(), clock.now())

    def _connected(self) -> SocketLink:
        old, login = self._link, self.login
        if old is not None:
            old.poll()
            if old.is_usable and login == self._link_login:
                return old
        self._drop_link()
        left_address = None if old is None else old.address
        self._link = dial_leader(self._route, login, left_address, self._reply_seconds)
        self._link_login = login
        return self._link

    def _drop_link(self) -> None:
        if self._link is not None:
            self._link.abort(Cause.io_error("the connection for renewals was given up"))
