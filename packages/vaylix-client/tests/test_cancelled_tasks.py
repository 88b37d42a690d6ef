"""Time limits hold in a task that goes on after a cancellation, as for its cleanup."""

import asyncio
from contextlib import suppress

import pytest

from vaylix_client import NotSentError, Pool
from vaylix_client._aio import timeouts
from vaylix_client.testing import ToyServer


async def after_cancellation(work):
    async def clean_up():
        asyncio.current_task().cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await work()

    task = asyncio.create_task(clean_up())
    await asyncio.wait({task})
    return task


async def test_a_call_that_gets_no_connection_of_a_pool_is_not_sent():
    async with (
        ToyServer() as server,
        Pool(server.url, size_max=1, call_timeout_seconds=0.2) as pool,
        pool.acquire(),
    ):
        task = await after_cancellation(pool.ping)
        assert isinstance(task.exception(), NotSentError)


@pytest.mark.parametrize("seconds", [0, 60])
async def test_a_further_cancellation_is_no_timeout(seconds):
    async def wait():
        async with timeouts.timeout(seconds):
            asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
            await asyncio.Event().wait()

    assert (await after_cancellation(wait)).cancelled()
