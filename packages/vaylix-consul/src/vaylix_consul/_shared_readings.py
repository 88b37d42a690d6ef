"""Lets the requests for the same listing share its reading and encoding.

The first request reads, with its own rights and memory. The others take its result if they came
before that read began, so it is linearizable for each. The first of the rest reads next. Each
request has its own rights checked before it joins, and again when it has the result.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Final, TypeAlias

from msgspec.structs import replace

from vaylix_consul._core.responses import HttpError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    import vaylix_protocol as vtp
    from vaylix_consul._indexes import Reading
    from vaylix_consul._service import ReadingQueue
    from vaylix_consul._store import Store

    _Read: TypeAlias = Callable[..., Awaitable[Reading]]

# Answering a request takes about as long as encoding this much.
_ANSWER_BYTES: Final = 16 * 1024


async def shared_reading(store: Store, right: vtp.Command, read: _Read, *terms: object) -> Reading:
    """Return `read(store, *terms)` to a user who may run `right`. Equal terms share it."""
    question = (read, *terms)
    await store.admit(right)
    while (queue := store.reading_queues.get(question)) is not None:
        queue.append(asyncio.get_running_loop().create_future())
        if (outcome := await queue[-1]) is None:
            break
        await store.admit(right)
        if not isinstance(outcome, HttpError):
            return outcome
        # Other errors may be due to the rights or the connection of the reader.
        if outcome.is_over_quota or (outcome.response.status == 500 and store.is_late):
            raise HttpError(outcome.response.status, str(outcome), outcome.refusal)
    else:
        queue = store.reading_queues[question] = deque()
    try:
        return await _read_for_all(store, queue, read, terms)
    finally:
        while queue and queue[0].cancelled():
            queue.popleft()
        if queue:
            queue.popleft().set_result(None)
        else:
            del store.reading_queues[question]


async def _read_for_all(
    store: Store, queue: ReadingQueue, read: _Read, terms: tuple[object, ...]
) -> Reading:
    count = 0

    async def attempt(_: Store) -> Reading:
        nonlocal count
        store.require_client()
        count = len(queue)
        return await read(store, *terms)

    outcome: Reading | HttpError
    try:
        outcome = await store.attempt(attempt)
    except HttpError as error:
        outcome = error
    else:
        outcome = replace(outcome, response=replace(outcome.response, sharer_count=count + 1))
    size = max(_ANSWER_BYTES, len(outcome.response.body))
    for _ in range(count):
        await store.turn_budget.take(size)
        if not (waiter := queue.popleft()).cancelled():
            waiter.set_result(outcome)
    if isinstance(outcome, HttpError):
        raise outcome
    return outcome
