"""Work on all keys of a data engine: counting them, a snapshot for a dump, and replacing them.

Each can take long on a large database, so a failure here does not make the server unready. Each
occupies a connection, so counts run one at a time, and so do replacements.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, asynccontextmanager
from typing import TYPE_CHECKING, TypeVar

from vaylix_node.internal.system import timeouts
from vaylix_server.interfaces import EngineUnavailableError, OutcomeUnknownError
from vaylix_server.limits.maintenance_errors import cluster_refusal
from vaylix_server.write.engine.path import BEING_REPLACED
from vaylix_server.write.reply_error import ReplyError

if TYPE_CHECKING:
    from collections.abc import (
        AsyncGenerator,
        AsyncIterator,
        Callable,
        Coroutine,
        Iterator,
        Mapping,
    )

    from vaylix_protocol import ErrorReply
    from vaylix_server.interfaces import EngineView, WholeStore
    from vaylix_server.write.engine.path import EnginePath
    from vaylix_storage import Entry

    # Returns the refusal of a client that has lost its permission.
    Authorize = Callable[[], ErrorReply | None]


_T = TypeVar("_T")


class EngineKeyspace:
    """For the loop's thread. Each call follows all that was submitted, and raises `ReplyError`.

    It makes the rights as new as the data, so that `authorize` sees each change.
    """

    def __init__(self, store: WholeStore, path: EnginePath) -> None:
        self.store = store
        self._path = path
        self._counting = asyncio.Lock()
        self._replacing = asyncio.Lock()

    async def count(self, authorize: Authorize) -> int:
        """Return the number of live keys."""

        async def count_alone() -> int:
            async with self._counting:
                return await self.store.count()

        await self._path.wait_applied()
        count = await _in_time(self._path, count_alone())
        await self._check(authorize)
        return count

    async def snapshot(self, authorize: Authorize) -> tuple[EngineView, EngineSnapshot]:
        """Return the first view of `WholeStore.snapshot`, and the others, which must be closed."""
        await self._path.wait_applied()
        snapshot = EngineSnapshot(self.store.snapshot(), self._path)
        try:
            first = await snapshot.next_page()
            assert first is not None, "a snapshot begins with its time"
            await self._check(authorize)
        except BaseException:
            snapshot.close()
            raise
        return first, snapshot

    async def replace(
        self, pages: Iterator[Mapping[bytes, Entry]], floor: int, authorize: Authorize
    ) -> None:
        """Replace all keys, without a time limit. A thread takes the pages, which may block."""

        def authorize_write() -> ErrorReply | None:
            shared = self._path.shared
            reason = None if shared is None else shared.maintenance_reason
            return authorize() if reason is None else cluster_refusal(reason)

        async def checked_pages() -> AsyncGenerator[Mapping[bytes, Entry], None]:
            await self._check(authorize_write)
            while (page := await asyncio.to_thread(next, pages, None)) is not None:
                yield page
            # Rights and maintenance can change during a long restore.
            await self._check(authorize_write)

        await self._path.wait_applied()
        try:
            async with self._replacement_lock(), aclosing(checked_pages()) as checked:
                await self.store.replace_all(checked, floor)
        except EngineUnavailableError as error:
            raise ReplyError(self._path.unavailable(error)) from error
        except OutcomeUnknownError as error:
            raise ReplyError(self._path.outcome_unknown(error)) from error

    @asynccontextmanager
    async def _replacement_lock(self) -> AsyncIterator[None]:
        """Wait as long as any write. A CLEAR must not run long after its client has given up."""
        try:
            async with timeouts.timeout(self._path.timeout_seconds):
                await self._replacing.acquire()
        except TimeoutError:
            raise EngineUnavailableError(BEING_REPLACED) from None
        try:
            yield
        finally:
            self._replacing.release()

    async def _check(self, authorize: Authorize) -> None:
        await _in_time(self._path, self._path.refresh_users())
        if (refusal := authorize()) is not None:
            raise ReplyError(refusal)


class EngineSnapshot:
    """The pages of one moment. A task fetches up to two of them ahead of the reader."""

    def __init__(self, views: AsyncGenerator[EngineView, None], path: EnginePath) -> None:
        self._path = path
        self._fetched: asyncio.Queue[EngineView | Exception | None] = asyncio.Queue(1)
        self._task = path.call(self._fetch(views))

    async def next_page(self) -> EngineView | None:
        """Return None at the end; raises `ReplyError`."""
        return await _in_time(self._path, self._take())

    def close(self) -> None:
        """End the transaction of the database."""
        self._task.cancel()

    async def _take(self) -> EngineView | None:
        if isinstance(fetched := await self._fetched.get(), Exception):
            raise fetched
        return fetched

    async def _fetch(self, views: AsyncGenerator[EngineView, None]) -> None:
        try:
            async with aclosing(views):
                async for view in views:
                    await self._fetched.put(view)
        except Exception as error:  # noqa: BLE001  # The reader raises it.
            await self._fetched.put(error)
        else:
            await self._fetched.put(None)


async def _in_time(path: EnginePath, query: Coroutine[None, None, _T]) -> _T:
    try:
        return await path.in_time(query)
    except (EngineUnavailableError, TimeoutError) as error:
        raise ReplyError(path.unavailable(error)) from error
