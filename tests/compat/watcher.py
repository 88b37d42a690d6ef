"""A program that watches a key and a prefix, and waits for a lock, with both clients.

Usage: watcher.py URL. It fails at the first wrong state, and prints the path of its client.
"""

import asyncio
import sys

import vaylix_client
from vaylix_client import blocking
from vaylix_client.errors import LockTimeoutError

SECONDS_MAX = 30


async def check(writer, client, call, folder):
    """`call` awaits a method of `client`, of its watches or of its locks."""
    key, other = f"{folder}/a", f"{folder}/b"
    one, both = client.watch(key), client.watch_prefix(f"{folder}/")

    async def values():
        item, items = await asyncio.gather(*(call(each.next, SECONDS_MAX) for each in (one, both)))
        return item.value, {each.key: each.value for each in items}

    async def after(write):
        return (await asyncio.gather(values(), write))[0]

    assert await values() == (None, {})
    assert await after(writer.mset({key: "1", other: "2"})) == (b"1", {key: b"1", other: b"2"})
    assert await after(writer.set(key, "3")) == (b"3", {key: b"3", other: b"2"})
    assert await after(writer.expire(key, 1)) == (None, {other: b"2"})
    await writer.delete(other)
    assert await call(both.next, SECONDS_MAX) == []

    name = f"{folder}-lock"
    lock = client.lock(name, wait=SECONDS_MAX)
    async with writer.lock(name) as held:
        token, waiter = held.token, asyncio.ensure_future(call(lock.acquire))
        try:
            await call(client.lock(name, wait=0.2).acquire)
        except LockTimeoutError:
            assert not waiter.done()
        else:
            raise AssertionError("a lock has two holders")
    await waiter
    assert lock.token > token
    await call(lock.release)
    assert await writer.get(name) is None


async def main(url):
    async with await vaylix_client.connect(url) as writer:
        async with await vaylix_client.connect(url) as client:
            await check(writer, client, lambda method, *given: method(*given), "asyncio")
        with blocking.connect(url) as client:
            await check(writer, client, asyncio.to_thread, "blocking")
    sys.stdout.write(vaylix_client.__file__)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
