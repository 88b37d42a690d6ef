"""Lets one coroutine test use the asyncio client, the blocking client and both pools."""

from __future__ import annotations

import asyncio
import inspect
from contextlib import asynccontextmanager

import pytest

from vaylix_client import Pool, blocking, connect

MAKERS = {
    "asyncio": connect,
    "asyncio pool": Pool,
    "blocking": blocking.connect,
    "blocking pool": blocking.Pool,
}
KINDS = tuple(MAKERS)
kinds = pytest.mark.parametrize("kind", KINDS)


async def call(function, *arguments, **options):
    """Call a method of either kind of client."""
    result = await asyncio.to_thread(function, *arguments, **options)
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def opened(kind, url, **options):
    client = await call(MAKERS[kind], url, **options)
    try:
        yield client
    finally:
        await call(client.close)


async def commit(batch):
    """End the block of a pipeline or transaction, and return its results."""
    end = batch.__aexit__ if hasattr(batch, "__aexit__") else batch.__exit__
    await call(end, None, None, None)
    return batch.results


def following(watch):
    """Return a task for the next state of a watch."""
    is_async = hasattr(watch, "__anext__")
    return asyncio.ensure_future(anext(watch) if is_async else asyncio.to_thread(next, watch))
