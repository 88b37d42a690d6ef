"""A program that contends for a lock, and watches the counter that each holder increments.

Usage: contender.py blocking|asyncio URL. It runs with the client of a release or with the present
one, until its standard input ends. Each line of output is a JSON list: ["acquired", count, token]
for a confirmed increment, or ["seen", count] for a state of the watch.
"""

import asyncio
import itertools
import json
import os
import sys
import threading
import time
from contextlib import suppress

import vaylix_client
from vaylix_client import blocking
from vaylix_client.errors import ConnectError, NotLeaderError, NotSentError

LOCK, COUNTER = "contest/lock", "contest/count"
# Outlasts each failover of the drill, so a lost lock or a failed check is a fault.
TTL_SECONDS = 30
HOLD_SECONDS = 0.05
PAUSE_FACTORS = itertools.cycle((0, 2, 8))
PAUSE_SECONDS_MAX = 8
NOT_EXECUTED = (ConnectError, NotSentError, NotLeaderError)


def report(*event):
    # One system call, so that the lines of two threads do not mix.
    os.write(sys.stdout.fileno(), json.dumps(event).encode() + b"\n")


def pause_after(acquired):
    """Return the seconds until the next acquire, after an acquisition at the time `acquired`.

    An old server gives a free lock to the fastest waiter, so a slow client needs times in which it
    is the only one. The pauses grow with the hold times, to leave such times on a busy machine too.
    """
    return min(next(PAUSE_FACTORS) * (time.monotonic() - acquired), PAUSE_SECONDS_MAX)


def run_blocking(url, stopping):
    def watch(states):
        with suppress(NotSentError):
            for item in states:
                report("seen", int(item.value))

    with blocking.connect(url) as client, client.watch(COUNTER) as states:
        threading.Thread(target=watch, args=(states,), daemon=True).start()
        while not stopping.is_set():
            pause = HOLD_SECONDS
            with suppress(*NOT_EXECUTED), client.lock(LOCK, ttl=TTL_SECONDS) as lock:
                acquired = time.monotonic()
                count = int(client.get(COUNTER)) + 1
                time.sleep(HOLD_SECONDS)
                with client.transaction(once=f"contest/once/{lock.token}") as transaction:
                    transaction.check(lock)
                    transaction.set(COUNTER, str(count))
                report("acquired", count, lock.token)
                pause = pause_after(acquired)
            time.sleep(pause)


async def run_asyncio(url, stopping):
    async def watch():
        async for item in client.watch(COUNTER):
            report("seen", int(item.value))

    async with await vaylix_client.connect(url) as client, asyncio.TaskGroup() as tasks:
        watcher = tasks.create_task(watch())
        while not stopping.is_set():
            pause = HOLD_SECONDS
            with suppress(*NOT_EXECUTED):
                async with client.lock(LOCK, ttl=TTL_SECONDS) as lock:
                    acquired = time.monotonic()
                    count = int(await client.get(COUNTER)) + 1
                    await asyncio.sleep(HOLD_SECONDS)
                    async with client.transaction(once=f"contest/once/{lock.token}") as transaction:
                        transaction.check(lock)
                        transaction.set(COUNTER, str(count))
                    report("acquired", count, lock.token)
                    pause = pause_after(acquired)
            await asyncio.sleep(pause)
        watcher.cancel()


def main(style, url):
    def stop_at_end_of_input():
        os.read(sys.stdin.fileno(), 1)
        stopping.set()

    stopping = threading.Event()
    threading.Thread(target=stop_at_end_of_input, daemon=True).start()
    if style == "blocking":
        run_blocking(url, stopping)
    else:
        asyncio.run(run_asyncio(url, stopping))


if __name__ == "__main__":
    main(*sys.argv[1:])
