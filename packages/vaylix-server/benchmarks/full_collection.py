"""The CPU time of a server's full garbage collections, with a million keys that are all new.

That is the worst case: a server also collects while the keys arrive.
"""

from __future__ import annotations

import asyncio
import gc
import random
from time import thread_time

from vaylix_server.snapshots.gc_tuning import tune_gc
from vaylix_storage import Keyspace
from vaylix_storage.commands import Set, SetOptions

KEYS, BATCH = 1_000_000, 1000


async def report(case: str) -> None:
    """Print the times of the next two full collections."""
    times: asyncio.Queue[float] = asyncio.Queue()

    def note(_phase: str, info: dict[str, int]) -> None:
        if info["generation"] == len(gc.get_threshold()) - 1:
            times.put_nowait(1000 * thread_time())

    gc.callbacks.append(note)
    start, end, next_start, next_end = [await times.get() for _ in range(4)]
    gc.callbacks.remove(note)
    print(f"{case}: {end - start:.1f} ms, then {next_end - next_start:.1f} ms", flush=True)


async def main() -> None:
    """Measure both forms of the keyspace, without and with the index for prefixes."""
    tune_gc(asyncio.get_running_loop())
    chance = random.Random(1)
    for form in ("native", "pure"):
        keyspace = Keyspace(native=form == "native")
        for start in range(0, KEYS, BATCH):
            batch = [
                Set(b"key:%d" % key, b"v", SetOptions(ttl_ms=chance.randrange(10**6, 10**7)))
                for key in range(start, start + BATCH)
            ]
            keyspace.apply(batch, 1, want_results=False)
        await report(f"{form}, keys with an expiry")
        while not keyspace.table.build_index(KEYS):
            pass
        await report(f"{form}, their index for prefixes")


if __name__ == "__main__":
    asyncio.run(main())
