"""A program that takes turns at a lock, and watches the counter that each holder increments.

Usage: contender.py blocking|asyncio URL. It runs with the client of a release or with the present
one, until its standard input ends. Each line of its output is a JSON list: ["turn", count, token]
for a confirmed increment, or ["seen", count] for a state of the watch.
"""

import asyncio
import json
import os
import sys
import threading
import time
from contextlib import suppress

import vaylix_client
from vaylix_client import blocking
from vaylix_client.errors import ConnectError, NotLeaderError, NotSentError

LOCK, COUNTER = "turns/lock", "turns/count"
# Outlasts each failover of the drill, so a lost lock or a failed check is a fault.
TTL_SECONDS = 30
# An old client that loops without a pause may delay all others.
PAUSE_SECONDS = 0.05
NOT_EXECUTED = (ConnectError, NotSentError, NotLeaderError)


def report(*event):
    # One system call, so that the lines of two threads do not mix.
    os.write(sys.stdout.fileno(), json.dumps(event).encode() + b"\n")


def run_blocking(url, stopping):
    def watch(states):
        with suppress(NotSentError):
            for item in states:
                report("seen", int(item.value))

    with blocking.connect(url) as client, client.watch(COUNTER) as states:
        threading.Thread(target=watch, args=(states,), daemon=True).start()
        while not stopping.is_set():
            with suppress(*NOT_EXECUTED), client.lock(LOCK, ttl=TTL_SECONDS) as lock:
                count = int(client.get(COUNTER)) + 1
                time.sleep(PAUSE_SECONDS)
                with client.transaction(once=f"turns/once/{lock.token}") as transaction:
                    transaction.check(lock)
                    transaction.set(COUNTER, str(count))
                report("turn", count, lock.token)
            time.sleep(PAUSE_SECONDS)


async def run_asyncio(url, stopping):
    async def watch():
        async for item in client.watch(COUNTER):
            report("seen", int(item.value))

    async with await vaylix_client.connect(url) as client, asyncio.TaskGroup() as tasks:
        watcher = tasks.create_task(watch())
        while not stopping.is_set():
            with suppress(*NOT_EXECUTED):
                async with client.lock(LOCK, ttl=TTL_SECONDS) as lock:
                    count = int(await client.get(COUNTER)) + 1
                    await asyncio.sleep(PAUSE_SECONDS)
                    async with client.transaction(once=f"turns/once/{lock.token}") as transaction:
                        transaction.check(lock)
                        transaction.set(COUNTER, str(count))
                    report("turn", count, lock.token)
            await asyncio.sleep(PAUSE_SECONDS)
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
