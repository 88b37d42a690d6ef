"""A pool of blocking clients."""

from __future__ import annotations

import time
from collections import deque
from contextlib import contextmanager
from math import inf
from typing import TYPE_CHECKING, Self, TypeVar

from vaylix_client._base.forks import check_fork
from vaylix_client._base.settings import ConnectOptions, resolve
from vaylix_client._connection.route import Route
from vaylix_client._connection.session import Cause, time_limit
from vaylix_client.blocking._client import BlockingCommands, Client, Pipeline, Transaction
from vaylix_client.blocking._lock_keeper import LockKeeper
from vaylix_client.blocking._semaphore import FairSemaphore, Waiter
from vaylix_client.errors import configuration_error

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Unpack

    from vaylix_client._base.settings import Settings
    from vaylix_client._call import Call


T = TypeVar("T")


class Pool(BlockingCommands):
    """At most `size_max` connections, made when needed, lent to one thread at a time.

    All commands are methods of the pool too; each borrows a connection for its one call, so calls
    that must run on the same connection need `acquire()`. Threads are served first come, first
    served. Before a connection is used, one that the server has closed meanwhile is noticed and
    replaced. In a forked process the pool opens connections of its own.

    `ConnectOptions` lists the other options. A caller waits up to `call_timeout_seconds` for a free
    connection, and then gets `NotSentTimeoutError`. Once it has a connection, the call has its own
    `call_timeout_seconds`.
    """

    def __init__(
        self, url: str | None = None, *, size_max: int = 8, **options: Unpack[ConnectOptions]
    ) -> None:
        if size_max < 1:
            raise configuration_error("size_max must be at least 1")
        self._settings = resolve(url, options)
        self._route = Route(self._settings)
        self._semaphore = FairSemaphore(size_max)
        # Without a lock, for the reason that `_semaphore` gives.
        self._idle: deque[Client] = deque()
        self._is_closed = False
        self._watch_connections = self._new_watch_connections()
        self._lock_keeper = LockKeeper(self._route, self._settings.login)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close idle connections now and the ones that are lent when they come back."""
        check_fork()
        try:
            self._lock_keeper.close()
        finally:
            self._is_closed = True
            self._watch_connections.close()
            self._close_idle()

    def after_fork(self) -> None:
        """Stop counting the connections that other threads had borrowed towards `size_max`.

        This package calls the method in a forked child, where those threads do not exist.
        """
        self._semaphore.after_fork()

    @contextmanager
    def acquire(self) -> Iterator[Client]:
        """Borrow a client: `with pool.acquire() as client:`."""
        waiter = Waiter()
        try:
            client = self._checkout(waiter)
            try:
                yield client
            finally:
                self._checkin(client)
        finally:
            waiter.is_over = True
            self._semaphore.wake()

    def _execute_until(self, call: Call[T], deadline: float) -> T:
        return self._lend(lambda client: client._execute_until(call, deadline), deadline)  # noqa: SLF001

    def _lend(self, use: Callable[[Client], T], deadline: float = inf) -> T:
        # As `acquire`, which an exception from outside can leave between its generator and its
        # `with` block; the permit is then released only with the traceback.
        waiter = Waiter()
        try:
            client = self._checkout(waiter, deadline)
            try:
                return use(client)
            finally:
                self._checkin(client)
        finally:
            waiter.is_over = True
            self._semaphore.wake()

    def _run_pipeline(self, pipeline: Pipeline) -> None:
        self._lend(lambda client: client._run_pipeline(pipeline))  # noqa: SLF001 - one family

    def _run_multi(self, transaction: Transaction) -> None:
        self._lend(lambda client: client._run_multi(transaction))  # noqa: SLF001 - as above

    def _checkout(self, waiter: Waiter, deadline: float = inf) -> Client:
        seconds = time_limit(self._settings.call_timeout_seconds, deadline - time.monotonic())
        if not self._semaphore.acquire(waiter, seconds):
            assert seconds is not None
            raise Cause.timeout(seconds).not_sent()
        self._check_open()
        return self._pop_idle() or Client(self._settings, self._route)

    def _extra_client(self, settings: Settings) -> Client:
        self._check_open()
        return Client(settings, self._route.branch(settings))

    def _check_open(self) -> None:
        if self._is_closed:
            raise Cause.io_error("this pool is closed").not_sent()

    def _pop_idle(self) -> Client | None:
        try:
            # The one that was used last is the one most likely to be alive.
            return self._idle.pop()
        except IndexError:
            return None

    def _checkin(self, client: Client) -> None:
        # The next borrower must not get another identity, nor a client that is closed.
        if client.is_closed or not client.has_configured_identity:
            client.close()
            return
        if client.is_connected:
            self._idle.append(client)
        else:
            # Lent last: the server may refuse new connections while the open ones work.
            self._idle.appendleft(client)
        # Asked only now: another thread may be closing the pool.
        if self._is_closed:
            self._close_idle()

    def _close_idle(self) -> None:
        while (client := self._pop_idle()) is not None:
            client.close()
