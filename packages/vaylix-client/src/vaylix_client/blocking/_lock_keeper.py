"""Renewal of the locks of a blocking client or pool: one thread, on a connection of its own.

The first lock starts the thread, and the first renewal makes the connection. Both end when no lock
has been taken for a while. While the connection cannot be made, renewals fall back to those of the
application. The threads share no mutex, for the reason that `_semaphore` gives: each change
is one operation of a dict or a queue.
"""

from __future__ import annotations

import queue
import threading
import time
from contextvars import ContextVar
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_client._base.forks import check_fork, random_fraction, watch_forks
from vaylix_client._base.logins import IS_BACKGROUND, Login
from vaylix_client._connection.session import Cause
from vaylix_client._locks import lock_clock as clock
from vaylix_client._locks.lease import CLOSED, dial_seconds, reply_seconds
from vaylix_client._locks.lock_queue import LockQueue, LockQueues
from vaylix_client.blocking._dial import dial_leader
from vaylix_client.blocking._semaphore import FairSemaphore
from vaylix_client.blocking._wakeup import wait_for_wakeup
from vaylix_client.errors import CallTimeoutError, ClientError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_client._connection.route import Route
    from vaylix_client._locks.lease import Lease
    from vaylix_client.blocking._link import SocketLink


# Timeouts do not count a suspend, so the clock is read at least this often.
_POLL_SECONDS: Final = 0.5
_POLL_SECONDS_CLOSING: Final = 0.005
_IDLE_SECONDS: Final = 60.0
# A thread that is connecting cannot be interrupted; it ends by itself afterwards.
_JOIN_SECONDS: Final = 0.5
_THREAD: Final = "thread"
_CALLER: Final[ContextVar[tuple[int, object]]] = ContextVar("vaylix_lock_caller")


def current_caller() -> object:
    """Return an object that stands for this thread or greenlet, in its present context.

    The id of a thread is not enough: it is reused, and `asyncio.to_thread` and web frameworks run
    unrelated calls in one thread, each in a context of its own.
    """
    thread_id, caller = _CALLER.get((None, None))
    if thread_id != threading.get_ident():
        caller = object()
        _CALLER.set((threading.get_ident(), caller))
    return caller


class _Held(NamedTuple):
    on_loss: Callable[[], None]
    fall_back: Callable[[float], None]


class _Worker:
    """The thread and its wakeup. Made at the first lock, since gevent may patch until then."""

    def __init__(self, serve: Callable[[_Worker], None]) -> None:
        self.wakeup: queue.SimpleQueue[None] = queue.SimpleQueue()
        self.thread = threading.Thread(target=serve, args=[self], name="vaylix-locks", daemon=True)


class LockKeeper:
    """Belongs to one client or pool. `login` is what its next connection uses. Thread-safe."""

    def __init__(self, route: Route, login: Login) -> None:
        self.login = login
        self._route = route
        self._is_closed = False
        self._link: SocketLink | None = None
        self._link_login = login
        self._start_empty()
        watch_forks(self)

    def _start_empty(self) -> None:
        self._held: dict[Lease, _Held] = {}
        self._queues = LockQueues(lambda: FairSemaphore(1))
        # At most one entry; `setdefault` decides which of several new threads stays.
        self._running: dict[str, _Worker] = {}
        self._wakes_at = inf
        self._used_at = -inf

    def after_fork(self) -> None:
        """Leave locks, thread and connection to the parent. Called in a child process."""
        self._start_empty()
        self._drop_link()

    def join(self, lease: Lease) -> LockQueue[FairSemaphore]:
        """Queue a lease that is to be acquired. It stays in the queue until `leave`."""
        check_fork()
        joined = self._queues.join(lease)
        if self._is_closed:
            lease.lose(CLOSED)
        return joined

    def leave(self, lease: Lease) -> None:
        """Undo `join`."""
        self._queues.leave(lease)

    def add(
        self, lease: Lease, on_loss: Callable[[], None], fall_back: Callable[[float], None]
    ) -> None:
        """Renew a lease until it ends or is lost; `on_loss` may be called in any thread.

        `fall_back` renews it on a connection of the application, until a monotonic deadline.
        """
        self._held[lease] = _Held(on_loss, fall_back)
        self._used_at = clock.now()
        worker = self._running.get(_THREAD)
        if self._is_closed:
            self._lose_all()
        elif worker is None:
            self._start_thread()
        elif lease.renew_at < self._wakes_at and worker.wakeup.empty():
            worker.wakeup.put(None)

    def remove(self, lease: Lease) -> None:
        """Stop renewing a lease."""
        self._held.pop(lease, None)

    def close(self) -> None:
        """Report the locks that are still held as lost, let releases finish, and end the thread."""
        check_fork()
        was_closed, self._is_closed = self._is_closed, True
        self._queues.close()
        self._lose_all()
        closer, started = current_caller(), time.monotonic()
        while not was_closed and self._queues.delays_close(closer, time.monotonic() - started):
            time.sleep(_POLL_SECONDS_CLOSING)
        worker = self._running.get(_THREAD)
        if worker is not None and worker.thread.is_alive():
            worker.wakeup.put(None)
            worker.thread.join(_JOIN_SECONDS)

    def _lose_all(self) -> None:
        for lease, held in self._held.copy().items():
            self.remove(lease)
            lease.lose(CLOSED)
            held.on_loss()

    def _start_thread(self) -> None:
        worker = _Worker(self._serve)
        if self._running.setdefault(_THREAD, worker) is not worker:
            return
        try:
            worker.thread.start()
        except BaseException:
            self._running.clear()
            raise

    def _serve(self, worker: _Worker) -> None:
        IS_BACKGROUND.set(True)
        while self._running.setdefault(_THREAD, worker) is worker:
            try:
                while not self._is_closed and clock.now() < self._used_at + _IDLE_SECONDS:
                    if not self._is_current(worker):
                        return
                    self._renew_or_sleep(worker)
            finally:
                if self._is_current(worker):
                    self._drop_link()
                    self._running.clear()
            # A lease that was added just now has relied on this thread.
            if self._is_closed or not self._held:
                return
            self._used_at = clock.now()

    def _is_current(self, worker: _Worker) -> bool:
        """Whether the worker belongs to this process: as a greenlet it survives a fork."""
        check_fork()
        return self._running.get(_THREAD) is worker

    def _renew_or_sleep(self, worker: _Worker) -> None:
        # From here on a new lease is either in the copy, or wakes this thread.
        self._wakes_at = inf
        now, valid = clock.now(), {}
        for lease, held in self._held.copy().items():
            if lease.is_ended:
                self.remove(lease)
            elif lease.is_lost(now):
                self.remove(lease)
                held.on_loss()
            else:
                valid[lease] = held
                self._used_at = now
        due = [lease for lease in valid if lease.is_due(now)]
        if not due:
            self._wakes_at = min([now + _POLL_SECONDS, *(lease.renew_at for lease in valid)])
            wait_for_wakeup(worker.wakeup, max(0.0, self._wakes_at - now))
            return
        link = self._connected()
        if not self._is_current(worker):
            return
        if link is not None:
            self._renew(link, due)
            return
        deadline = time.monotonic() + self._reply_seconds()
        for lease in due:
            valid[lease].fall_back(deadline)

    def _renew(self, link: SocketLink, due: Sequence[Lease]) -> None:
        sent_at, seconds = clock.now(), self._reply_seconds()
        # Asked again: a lease that was lost while connecting must not be prolonged.
        due = [lease for lease in due if lease.is_due(sent_at)]
        outcomes = link.exchange_all([lease.renewal() for lease in due], seconds)
        # The connection would name the call timeout of the application.
        late = Cause.timeout(round(seconds, 2)).outcome_unknown(reads_only=False)
        for lease, reported in zip(due, outcomes, strict=True):
            outcome = late if isinstance(reported, CallTimeoutError) else reported
            fault = lease.on_renewal(outcome, sent_at, clock.now(), random_fraction())
            if fault is not None:
                self._route.note_refusal(fault)
                self._drop_link()

    def _reply_seconds(self) -> float:
        return reply_seconds(self._held.copy(), clock.now())

    def _connected(self) -> SocketLink | None:
        old, login = self._link, self.login
        if old is not None:
            old.poll()
            if old.is_usable and login == self._link_login:
                return old
        self._drop_link()
        left_address = None if old is None else old.address
        deadline = time.monotonic() + dial_seconds(self._held.copy(), clock.now())
        try:
            self._link = dial_leader(
                self._route, login, left_address, self._reply_seconds, deadline
            )
        except ClientError:
            return None
        if self._link.origin is not None:
            # A guard makes a late renewal harmless, and a close would use up the time of the next.
            self._link.origin.exempt_from_order()
        self._link_login = login
        return self._link

    def _drop_link(self) -> None:
        if self._link is not None:
            self._link.abort(Cause.io_error("the connection for renewals was given up"))
