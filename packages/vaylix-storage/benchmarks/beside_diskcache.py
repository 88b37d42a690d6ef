"""`Store` and `StoreDict` beside diskcache, sqlitedict and lmdb, all with a sync for each commit.

    python packages/vaylix-storage/benchmarks/beside_diskcache.py [--keys 50000] [--rounds 3]

Run it in a directory of the disk that is to be measured. The two libraries on SQLite use its
write-ahead log with `synchronous=FULL`; by default neither syncs a commit. None pickles here.

Values are 100 random bytes, and a batch has 1 000 keys. `open` includes one read. `import` is the
CPU time of the import statement in a new process. `disk` is the closed directory with all keys,
`rewritten` one whose only key of 100 kB was written 300 times. The libraries alternate, and each
figure is the median of the rounds; `set/s` is from the median time of a write.
"""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, NamedTuple

from vaylix_storage import Store, StoreDict

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

BATCH_KEYS = 1000
COLUMNS = ("set/s", "batch keys/s", "get/s", "open ms", "import ms", "disk MB", "rewritten MB")
Items = list[tuple[bytes, bytes]]


class Database(NamedTuple):
    set: Callable[[bytes, bytes], object]
    set_many: Callable[[Items], object]
    get: Callable[[bytes], object]
    close: Callable[[], object]


def open_store(path: Path) -> Database:
    store = Store.open(path, auto_compact=True)

    def set_many(items: Items) -> None:
        with store.batch() as batch:
            for key, value in items:
                batch.set(key, value)

    return Database(store.set, set_many, store.get, store.close)


def open_store_dict(path: Path) -> Database:
    stored = StoreDict.open(path)
    return Database(stored.__setitem__, stored.update, stored.__getitem__, stored.close)


def open_diskcache(path: Path) -> Database:
    # Larger values would go to files of their own, which it never syncs.
    cache = import_module("diskcache").Cache(
        path, sqlite_synchronous=2, eviction_policy="none", disk_min_file_size=2**20
    )

    def set_many(items: Items) -> None:
        with cache.transact():
            for key, value in items:
                cache.set(key, value)

    return Database(cache.set, set_many, cache.get, cache.close)


def open_sqlitedict(path: Path) -> Database:
    table = import_module("sqlitedict").SqliteDict(
        str(path / "db"), journal_mode="WAL", encode=bytes, decode=bytes, outer_stack=False
    )
    table.conn.execute("PRAGMA synchronous=FULL")

    def set_many(items: Items) -> None:
        table.update(items)
        table.commit()

    return Database(lambda *item: set_many([item]), set_many, table.__getitem__, table.close)


def open_lmdb(path: Path) -> Database:
    environment = import_module("lmdb").open(str(path), map_size=2**32)

    def set_many(items: Items) -> None:
        with environment.begin(write=True) as transaction:
            transaction.cursor().putmulti(items)

    def get(key: bytes) -> object:
        with environment.begin() as transaction:
            return transaction.get(key)

    return Database(lambda *item: set_many([item]), set_many, get, environment.close)


LIBRARIES = {
    "Store": (open_store, "from vaylix_storage import Store"),
    "StoreDict": (open_store_dict, "from vaylix_storage import StoreDict"),
    # It would also import Django, which the tests have installed.
    "diskcache": (open_diskcache, "import sys; sys.modules['django'] = None; import diskcache"),
    "sqlitedict": (open_sqlitedict, "import sqlitedict"),
    "lmdb": (open_lmdb, "import lmdb"),
}
DEPENDENCIES = """
import ctypes, hashlib, hmac, json, pathlib, threading
import msgspec, zstandard, zlib_ng.zlib_ng, cryptography.hazmat.primitives.ciphers.aead
"""


def rate(call: Callable[..., object], calls: Sequence[tuple[object, ...]]) -> float:
    started = time.perf_counter()
    for arguments in calls:
        call(*arguments)
    return len(calls) / (time.perf_counter() - started)


def import_ms(statement: str) -> float:
    program = f"from time import process_time as t\nstart = t()\n{statement}\nprint(t() - start)"
    return float(subprocess.check_output([sys.executable, "-c", program])) * 1e3


def disk_mb(path: Path) -> float:
    return sum(file.stat().st_blocks for file in path.rglob("*")) * 512 / 1e6


def set_rates(items: Items) -> dict[str, float]:
    """Alternate after each write, since the time of a sync varies more than the libraries do."""
    rates: dict[str, list[float]] = {name: [] for name in LIBRARIES}
    with ExitStack() as stack:
        databases = []
        for name, (open_database, _) in LIBRARIES.items():
            path = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=".")))
            databases.append((name, stack.enter_context(closing(open_database(path)))))
        for item in items:
            random.shuffle(databases)
            for name, database in databases:
                rates[name].append(rate(database.set, [item]))
    return {name: median(each) for name, each in rates.items()}


def measure(name: str, items: Items) -> list[float]:
    open_database, statement = LIBRARIES[name]
    batches = [(items[at : at + BATCH_KEYS],) for at in range(0, len(items), BATCH_KEYS)]
    sample = random.choices(items, k=len(items) // 2)
    with tempfile.TemporaryDirectory(dir=".") as directory:
        path = Path(directory)
        with closing(open_database(path)) as database:
            batch_rate = rate(database.set_many, batches) * len(items) / len(batches)
            get_rate = rate(database.get, [(key,) for key, _ in sample])
        size = disk_mb(path)
        started = time.perf_counter()
        with closing(open_database(path)) as database:
            assert database.get(items[-1][0]) == items[-1][1]
            open_ms = (time.perf_counter() - started) * 1e3
    with tempfile.TemporaryDirectory(dir=".") as directory:
        with closing(open_database(Path(directory))) as database:
            for _ in range(300):
                database.set(b"key", os.urandom(100_000))
        rewritten = disk_mb(Path(directory))
    return [batch_rate, get_rate, open_ms, import_ms(statement), size, rewritten]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=50_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    items = [(b"key/%012d" % number, os.urandom(100)) for number in range(options.keys)]
    random.shuffle(items)
    rounds = [{name: measure(name, items) for name in LIBRARIES} for _ in range(options.rounds)]
    print(" " * 10, *(f"{column:>12}" for column in COLUMNS))
    for name, set_rate in set_rates(items[: len(items) // 20]).items():
        columns = zip(*(figures[name] for figures in rounds), strict=True)
        print(f"{name:10} {set_rate:12,.1f}", *(f"{median(column):12,.1f}" for column in columns))
    floor_ms = median(import_ms(DEPENDENCIES) for _ in rounds)
    print(f"The dependencies of Store alone take {floor_ms:.0f} ms to import.")


if __name__ == "__main__":
    main()
