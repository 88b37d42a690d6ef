"""A pool of asyncio clients."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from contextlib import asynccontextmanager
from math import inf
from typing import TYPE_CHECKING, Self, TypeVar

from vaylix_client._aio import timeouts
from vaylix_client._aio.lock_keeper import LockKeeper
from vaylix_client._base.forks import check_fork, watch_forks
from vaylix_client._base.settings import ConnectOptions, resolve
from vaylix_client._connection.route import Route
from vaylix_client._connection.session import Cause, time_limit
from vaylix_client.aio import AsyncCommands, Client, Pipeline, Transaction
from vaylix_client.errors import ClientError, configuration_error

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from contextlib import AbstractAsyncContextManager
    from typing import Unpack

    from vaylix_client._base.settings import Settings
    from vaylix_client._call import Call


T = TypeVar("T")

_HEALTH_CHECK_SECONDS = 2.0


class Pool(AsyncCommands):
    """At most `size_max` connections, made when needed, lent to one borrower at a time.

    All commands are methods of the pool too; each borrows a connection for its one call, so calls
    that must run on the same connection need `acquire()`. Borrowers are served first come, first
    served. A connection that lay idle for `idle_check_seconds` is tried with a PING before it is
    lent, and replaced if that fails. For one event loop at a time, which may be another one after
    `asyncio.run` has ended; not thread-safe. In a forked process it opens connections of its own.

    `ConnectOptions` lists the other options. A caller waits up to `call_timeout_seconds` for a free
    connection, and then gets `NotSentTimeoutError`. Once it has a connection, the call has its own
    `call_timeout_seconds`.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        size_max: int = 8,
        idle_check_seconds: float = 30.0,
        **options: Unpack[ConnectOptions],
    ) -> None:
        if size_max < 1:
            raise configuration_error("size_max must be at least 1")
        self._settings = resolve(url, options)
        self._route = Route(self._settings)
        self._idle_check_seconds = idle_check_seconds
        self._size_max = size_max
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_closed = False
        self._start_empty()
        self._watch_connections = self._new_watch_connections()
        self._lock_keeper = LockKeeper(self._route, self._settings.login)
        watch_forks(self)

    def _start_empty(self) -> None:
        self._slots = asyncio.Semaphore(self._size_max)
        self._idle: deque[tuple[Client, float]] = deque()
        self._lent: set[Client] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def size(self) -> int:
        """The number of the pool's clients, idle or lent. Each has at most one connection."""
        check_fork()
        return len(self._idle) + len(self._lent)

    async def close(self) -> None:
        """Close all connections, the ones that are lent too, and refuse all calls."""
        check_fork()
        try:
            await self._lock_keeper.close()
        finally:
            self._is_closed = True
            clients = [client for client, _ in self._idle] + list(self._lent)
            self._idle.clear()
            try:
                # Each may have to wait a second for a peer that does not answer.
                await asyncio.gather(*(client.close() for client in clients))
            finally:
                await self._watch_connections.close()

    def after_fork(self) -> None:
        """Stop using the parent's connections, which stay open there.

        This package calls the method in the child process after a fork.
        """
        self._start_empty()
        self._watch_connections.after_fork()

    def acquire(self) -> AbstractAsyncContextManager[Client]:
        """Borrow a client: `async with pool.acquire() as client:`."""
        return self._borrow(inf)

    @asynccontextmanager
    async def _borrow(self, deadline: float) -> AsyncIterator[Client]:
        check_fork()
        loop = asyncio.get_running_loop()
        seconds = time_limit(self._settings.call_timeout_seconds, deadline - time.monotonic())
        if self._loop is not loop:
            # The connections of another loop have ended with it.
            self._loop = loop
            self._start_empty()
        slots = self._slots
        try:
            async with timeouts.timeout(seconds):
                await slots.acquire()
        except TimeoutError:
            assert seconds is not None
            raise Cause.timeout(seconds).not_sent() from None
        try:
            client = await self._checkout(deadline)
            try:
                yield client
            finally:
                await self._checkin(client)
        finally:
            slots.release()

    async def _execute_until(self, call: Call[T], deadline: float) -> T:
        async with self._borrow(deadline) as client:
            return await client._execute_until(call, deadline)  # noqa: SLF001 - one family

    async def _run_pipeline(self, pipeline: Pipeline) -> None:
        async with self.acquire() as client:
            await client._run_pipeline(pipeline)  # noqa: SLF001 - the same family of classes

    async def _run_multi(self, transaction: Transaction) -> None:
        async with self.acquire() as client:
            await client._run_multi(transaction)  # noqa: SLF001 - as above

    async def _checkout(self, deadline: float) -> Client:
        self._check_open()
        # The one that was used last is the one most likely to be alive.
        client, idle_since = self._idle.pop() if self._idle else (self._new_client(), None)
        self._lent.add(client)
        try:
            if idle_since is not None and self._is_stale(idle_since) and client.is_connected:
                client = await self._checked(client, deadline)
                # The pool may have been closed meanwhile.
                self._check_open()
        except BaseException:
            self._lent.discard(client)
            await client.close()
            raise
        return client

    def _extra_client(self, settings: Settings) -> Client:
        self._check_open()
        return Client(settings, self._route.branch(settings))

    def _new_client(self) -> Client:
        return Client(self._settings, self._route)

    def _check_open(self) -> None:
        if self._is_closed:
            raise Cause.io_error("this pool is closed").not_sent()

    def _is_stale(self, idle_since: float) -> bool:
        return time.monotonic() - idle_since >= self._idle_check_seconds

    async def _checked(self, client: Client, deadline: float) -> Client:
        seconds = min(_HEALTH_CHECK_SECONDS, (deadline - time.monotonic()) / 2)
        try:
            async with timeouts.timeout(seconds):
                await client.ping()
        except (ClientError, TimeoutError):
            self._lent.discard(client)
            await client.close()
            client = self._new_client()
            self._lent.add(client)
        return client

    async def _checkin(self, client: Client) -> None:
        is_ours = client in self._lent
        self._lent.discard(client)
        is_usable = not client.is_closed and client.has_configured_identity
        if is_ours and is_usable and not self._is_closed:
            # Lent last without a connection: the server may refuse new ones while open ones work.
            keep = self._idle.append if client.is_connected else self._idle.appendleft
            keep((client, time.monotonic()))
        else:
            # The next borrower must not get another identity, nor a client that is closed.
            await client.close()
