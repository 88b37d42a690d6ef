"""The FOLLOW that the watches of an asyncio connection share.

Rules:

1. A task reads the connection all the time, so a watch that is not read delays no other.
2. A new stream replaces the open one when a feed has left it, or asks for news without being in it.
3. That waits while a feed would start over. Otherwise busy watches could starve a listing.
4. After a failure the task backs off, once for all feeds. After a refusal it waits for a pull.
5. If the feeds together exceed a limit, the latest one is refused.
"""

from __future__ import annotations

import asyncio
from copy import copy
from typing import TYPE_CHECKING

from vaylix_client._base.forks import random_fraction
from vaylix_client._connection.client_state import CLOSED
from vaylix_client._connection.feeds import Stream
from vaylix_client._connection.retry import backoff_seconds
from vaylix_client._connection.steps import is_transient
from vaylix_client.errors import ClientError, InvalidCallError, QuotaExceededError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from vaylix_client._call import Call
    from vaylix_client._connection.feeds import Feed
    from vaylix_protocol.follow import Part


class SharedStream:
    """`execute` makes a call on the connection."""

    def __init__(self, execute: Callable[[Call[list[Part]]], Awaitable[list[Part]]]) -> None:
        self._execute = execute
        # Of the latest streams in a row.
        self.failures = 0
        # Whether a stream has delivered parts, and none has failed since.
        self.is_served = False
        # None before the task has begun one, and while it backs off.
        self._stream: Stream | None = None
        # With the future of the latest pull. An error is its result, so none goes unretrieved.
        self._feeds: dict[Feed, asyncio.Future[ClientError | None]] = {}
        self._task: asyncio.Task[None] | None = None
        self._is_due = False

    async def pull(self, feed: Feed) -> None:
        """Carry out a `Pull`."""
        future = self._feeds[feed] = asyncio.get_running_loop().create_future()
        if feed.stream is None or feed.stream is not self._stream:
            self._renew()
        if (error := await future) is not None:
            raise copy(error) from error.__cause__

    def remove(self, feed: Feed) -> None:
        """Stop following for a feed. The server learns of it with the next part."""
        self._feeds.pop(feed, None)
        feed.join(None)

    def close(self) -> None:
        """End the task and all pulls."""
        if self._task is not None:
            self._task.cancel()
        self._fail(CLOSED.not_sent())

    def _renew(self) -> None:
        self._is_due = True
        if self._task is not None and not self._task.done():
            if self._stream is None or self._stream.would_start_over:
                return
            self._task.cancel()
            self._end_stream()
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        while True:
            try:
                await self._read_stream()
            except ClientError as error:
                self.failures = self.failures + 1 if is_transient(error) else 0
                is_excess = isinstance(error, QuotaExceededError | InvalidCallError)
                if is_excess and not self.failures and self._stream and self._stream.feeds:
                    self._stream.feeds[-1].refuse(error)
                    self._wake(self._stream.feeds[-1], None)
                    continue
                self._fail(error)
                if not self.failures:
                    return
                await asyncio.sleep(backoff_seconds(self.failures, random_fraction()))

    async def _read_stream(self) -> None:
        feeds = [feed for feed in self._feeds if not feed.is_full and feed.refusal is None]
        stream = self._stream = Stream(feeds)
        self._is_due = False
        while parts := await self._execute(stream.call):
            self.failures, self.is_served = 0, True
            stream.receive(parts)
            for feed in feeds:
                self._is_due |= feed.stream is not stream
                if feed.has_news:
                    self._wake(feed, None)
            if self._is_due and not stream.would_start_over:
                break
        self._end_stream()

    def _end_stream(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.end()

    def _fail(self, error: ClientError) -> None:
        self.is_served = False
        self._end_stream()
        for feed in self._feeds:
            self._wake(feed, error)

    def _wake(self, feed: Feed, error: ClientError | None) -> None:
        if (future := self._feeds.get(feed)) is not None and not future.done():
            future.set_result(error)
