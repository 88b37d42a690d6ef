"""A client process that locks, counts and watches: `python -m support.contender KIND URL`.

It prints what it sees as lines of JSON, with times of the monotonic clock, which processes share.
Its input takes `pause`, to stop itself within its next lock, and `finish`, to end its writes.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import signal
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress

from support.client_kinds import MAKERS, call, commit, following
from vaylix_client import errors

TTL_SECONDS = 1.5
INTERVAL_SECONDS = 0.05
# An update can lose every conflict until its timeout.
PASSING = (errors.ConnectError, errors.ConflictError)


def report(what, **fields):
    sys.stdout.write(json.dumps({"what": what, "at": time.monotonic(), **fields}) + "\n")
    sys.stdout.flush()


async def repeated(function, *arguments, **options):
    """Call until a failover is over. With a once key no outcome may stay unknown."""
    while True:
        try:
            return await call(function, *arguments, **options)
        except errors.ClientError as error:
            is_passing = error.retryable or isinstance(error, PASSING)
            if not is_passing or isinstance(error, errors.OutcomeUnknownError):
                raise
        await asyncio.sleep(INTERVAL_SECONDS)


@asynccontextmanager
async def held(lock):
    is_async = hasattr(lock, "__aenter__")
    while True:
        # The first request of an acquire fails like any call.
        with suppress(errors.OutcomeUnknownError):
            await repeated(lock.__aenter__ if is_async else lock.__enter__)
            break
    yield lock
    with suppress(errors.LockLostError):
        await call(lock.__aexit__ if is_async else lock.__exit__, None, None, None)


async def states(begin, name):
    """Iterate over either kind of watch. Only before its first state may it fail to connect."""

    async def first():
        watch = begin(name)
        return watch, await following(watch)

    watch, state = await repeated(first)
    while True:
        yield state
        state = await following(watch)


class Contender:
    def __init__(self, client):
        self._client = client
        self._once_keys = (f"once/{os.getpid()}/{number}" for number in itertools.count())
        self._orders = set()

    async def run(self):
        writers = [self._repeat(step) for step in (self._add, self._update, self._write_locked)]
        await asyncio.gather(self._obey(), self._watch_key(), self._watch_prefix(), *writers)

    async def _obey(self):
        while line := await asyncio.to_thread(sys.stdin.readline):
            self._orders.add(line.strip())
        os._exit(0)

    async def _repeat(self, step):
        while "finish" not in self._orders:
            await step()
            await asyncio.sleep(INTERVAL_SECONDS)
        report("finished")

    async def _add(self):
        total = await repeated(self._client.add, "n/added", once=next(self._once_keys))
        report("added", value=total.value)

    async def _update(self):
        def increment(old):
            return b"%d" % (int(old or 0) + 1)

        once = next(self._once_keys)
        item = await repeated(self._client.update, "n/updated", increment, once=once)
        report("updated", value=int(item.value))

    async def _write_locked(self):
        async with held(self._client.lock("lock", ttl=TTL_SECONDS)) as lock:
            self._report_if_held(lock)
            if "pause" in self._orders:
                self._orders.remove("pause")
                report("paused", token=lock.token)
                os.kill(os.getpid(), signal.SIGSTOP)
            # It does not look at `lost`: only the guard is between a stale holder and the data.
            outcome = await repeated(self._write, lock, next(self._once_keys))
            report(outcome, token=lock.token)
            self._report_if_held(lock)

    async def _write(self, lock, once):
        tx = self._client.transaction(once=once)
        tx.check(lock)
        tx.set(f"journal/{lock.token}", "")
        try:
            await commit(tx)
        except errors.ConflictError:
            return "refused"
        return "written"

    def _report_if_held(self, lock):
        now = time.monotonic()
        report("lost" if lock.lost.is_set() else "held", token=lock.token, at=now)

    async def _watch_key(self):
        async for item in states(self._client.watch, "n/added"):
            report("key", state=[item.revision, int(item.value or 0)])

    async def _watch_prefix(self):
        async for items in states(self._client.watch_prefix, "n/"):
            revision = max((item.revision for item in items), default=0)
            report("prefix", state=[revision, *(int(item.value) for item in items)])


async def main(kind, url):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(16))
    try:
        # A node that is stopped or cut off costs a third of this timeout.
        await Contender(await repeated(MAKERS[kind], url, connect_timeout_seconds=6)).run()
    except Exception:  # noqa: BLE001 - the test shows it.
        traceback.print_exc()
        # An orderly exit would wait for the threads of blocking calls.
        os._exit(1)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
