"""Revisions and tags against a dict, through restarts, snapshots, restores and recoveries."""

from __future__ import annotations

import random
from contextlib import suppress
from pathlib import Path

import pytest

from vaylix_storage import FileKeyProvider, Store, StoreBatch, StoreItem
from vaylix_storage.errors import ConflictError, NotAnIntegerError
from vaylix_storage.offline.pitr import Point, RestoreOptions, restore
from vaylix_storage.testing import MemoryVfs

KEYS = (b"a/1", b"a/2", b"a/3", b"b/1", b"b/2")
PREFIXES = (b"", b"a/", b"b/", *KEYS)
BACKUP = "/backups/dump.json"
STEPS = 300

# Value, revision and expiry by key.
Contents = dict[bytes, tuple[bytes, int, int | None]]
# The revision of a value that has just been written, until the store has said which it is.
NEW = -1


class Run:
    """A store and its reference; each `do_` method changes both."""

    def __init__(self, seed: int) -> None:
        self.chance, self.vfs, self.now_ms = random.Random(seed), MemoryVfs(), 1_700_000_000_000
        self.path = Path("/data")
        self.store = self.open()
        self.contents: Contents = {}
        self.backup: Contents | None = None
        self.highest = 0
        self.points: dict[int, Contents] = {}
        self.by_tag: dict[tuple[bytes, int, int], list[tuple[bytes, bytes | None]]] = {}
        self.earlier: list[StoreItem] = []

    def open(self) -> Store:
        return Store.open(self.path, vfs=self.vfs, now_ms=lambda: self.now_ms)

    def write(self, target: Store | StoreBatch, contents: Contents) -> bool:
        """Make one random write; return whether it can succeed."""
        chance = self.chance
        key, other = chance.choice(KEYS), chance.choice(KEYS)
        value, ttl_ms = chance.choice((b"1", b"2", b"text")), chance.choice((None, None, 5, 500))
        expiry = None if ttl_ms is None else self.now_ms + ttl_ms
        old = contents.get(key)
        match chance.randrange(8):
            case 0 | 1 | 2:
                target.set(key, value, ttl_ms=ttl_ms)
                contents[key] = (value, NEW, expiry)
            case 3:
                target.delete(key)
                contents.pop(key, None)
            case 4:
                text, _, kept = old or (b"0", 0, None)
                if text == b"text":
                    with suppress(NotAnIntegerError):
                        target.add(key, 2)
                    return False
                target.add(key, 2, ttl_ms=ttl_ms)
                contents[key] = (b"%d" % (int(text) + 2), NEW, kept or expiry)
            case 5 | 6:
                _ = target.persist(key) if ttl_ms is None else target.expire(key, ttl_ms)
                if old:
                    contents[key] = (old[0], old[1], expiry)
            case _:
                target.rename(key, other)
                if old:
                    del contents[key]
                    contents[other] = (old[0], NEW, old[2])
        return True

    def do_write(self) -> None:
        self.write(self.store, self.contents)

    def do_guarded_batch(self) -> None:
        item, after = self.chance.choice(self.earlier[-4 * len(KEYS) :]), dict(self.contents)
        holds = self.contents.get(item.key, (b"", 0))[1] == item.revision
        error = None
        try:
            with self.store.batch() as batch:
                batch.check(item)
                succeeds = [self.write(batch, after) for _ in range(3)]
        except (ConflictError, NotAnIntegerError) as caught:
            error = type(caught)
        assert error is ((None if all(succeeds) else NotAnIntegerError) if holds else ConflictError)
        if error is None:
            self.contents = after

    def do_wait(self) -> None:
        self.now_ms += self.chance.choice((1, 5, 300))

    def do_clear(self) -> None:
        self.store.clear()
        self.contents = {}

    def do_snapshot(self) -> None:
        self.store.snapshot()
        # Retention may remove the history before it.
        self.points = {}

    def do_restart(self) -> None:
        self.chance.choice((self.store.close, self.vfs.kill, self.vfs.power_cut))()
        self.store = self.open()

    def do_restore(self) -> None:
        if self.backup is None:
            self.store.backup(BACKUP)
            self.backup = dict(self.contents)
            return
        self.store.restore_backup(BACKUP)
        self.contents = {key: (old[0], NEW, old[2]) for key, old in self.backup.items()}

    def do_recover_to_a_point(self) -> None:
        self.store.close()
        # The clock is right: a recovery takes time.
        self.now_ms += 1
        sequence = self.chance.choice(list(self.points)[-10:])
        source, self.path = self.path, Path(f"/recovered-{self.now_ms}")
        restore(
            source,
            self.path,
            Point(sequence, None),
            vfs=self.vfs,
            provider=FileKeyProvider(source / "storage.key", vfs=self.vfs),
            target_provider=lambda path: FileKeyProvider(path / "storage.key", vfs=self.vfs),
            options=RestoreOptions(now_ms=self.now_ms),
        )
        self.store, self.contents, self.points = self.open(), dict(self.points[sequence]), {}

    def check(self) -> None:
        now_ms, items = self.now_ms, self.store.read_many(*KEYS)
        live = {key: one for key, one in self.contents.items() if (one[2] or now_ms + 1) > now_ms}
        written = {item.revision for item in items if live.get(item.key, (b"", 0))[1] == NEW}
        if written:
            # One revision for all that a step has written, above all earlier ones.
            (revision,) = written
            assert self.highest < revision < 2**53
            self.highest = revision
        self.contents = {
            key: (value, self.highest if revision == NEW else revision, expiry)
            for key, (value, revision, expiry) in live.items()
        }
        for item in items:
            value, revision, expiry = self.contents.get(item.key, (None, 0, None))
            assert item == StoreItem(item.key, value, revision, expiry and expiry - now_ms)
        for prefix in PREFIXES:
            below = self.store.read_prefix(prefix)
            assert below == [one for one in items if one.revision and one.key.startswith(prefix)]
            tag = (prefix, max((item.revision for item in below), default=0), len(below))
            pairs = [(item.key, item.value) for item in below]
            assert self.by_tag.setdefault(tag, pairs) == pairs
        self.points.setdefault(self.store.sequence, dict(self.contents))
        self.earlier += items


WEIGHTS = {
    Run.do_write: 30,
    Run.do_guarded_batch: 10,
    Run.do_wait: 8,
    Run.do_clear: 1,
    Run.do_snapshot: 2,
    Run.do_restart: 2,
    Run.do_restore: 2,
    Run.do_recover_to_a_point: 1,
}


@pytest.mark.parametrize("seed", range(3))
def test_revisions_grow_and_equal_tags_mean_equal_content(seed: int) -> None:
    run = Run(seed)
    run.check()
    for step in run.chance.choices(list(WEIGHTS), list(WEIGHTS.values()), k=STEPS):
        step(run)
        run.check()
    run.store.close()
