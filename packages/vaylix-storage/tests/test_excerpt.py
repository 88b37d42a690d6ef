"""Commands on a few entries that are kept elsewhere do what they do to the whole keyspace."""

from __future__ import annotations

import random
from bisect import bisect

import pytest

from vaylix_storage import Excerpt, Keyspace, fetch_count, keys_of, position_of, scan_position
from vaylix_storage import commands as c
from vaylix_storage.testing import random_command

NOW_MS = 1_700_000_000_000
KEYS = [b"k%d" % number for number in range(12)]


@pytest.mark.parametrize("seed", range(5))
def test_an_excerpt_answers_and_changes_as_the_keyspace_does(seed: int) -> None:
    random_ = random.Random(seed)
    whole, excerpt, elsewhere, now_ms = Keyspace(), Excerpt(), {}, NOW_MS
    for _ in range(400):
        now_ms += random_.randrange(20)
        count = random_.randrange(1, 6)
        commands = [
            random_command(random_, KEYS, with_exec_each=True, with_kinds=True)
            for _ in range(count)
        ]
        named = {key for command in commands for key in keys_of(command)}
        entries = {key: entry for key, entry in elsewhere.items() if key in named}
        results, changes = excerpt.apply(commands, entries, now_ms)
        assert results == whole.apply(commands, now_ms, want_results=True)
        for key, entry in changes.items():
            if entry is None:
                del elsewhere[key]
            else:
                elsewhere[key] = entry
        assert set(changes) <= named
        alive = {k: e for k, e in elsewhere.items() if not 0 < e.expires_at_ms <= now_ms}
        found = {key: whole.table.find(key, now_ms) for key in KEYS}
        assert alive == {key: entry for key, entry in found.items() if entry is not None}


@pytest.mark.parametrize(("pattern", "count"), [(None, None), (None, 0), (b"k*7", 5), (None, 9999)])
def test_a_scan_of_chunks_returns_every_key_once(pattern: bytes | None, count: int | None) -> None:
    whole = Keyspace()
    whole.apply([c.Set(b"k%d" % number, b"") for number in range(1500)], NOW_MS, want_results=False)
    entries, excerpt, cursor, found = whole.table.entries(), Excerpt(), 0, []
    ordered = sorted((position_of(key), key) for key in entries)
    while True:
        command, fetched, page = c.Scan(cursor, pattern, count), 0, None
        while page is None:
            fetched = fetch_count(command, fetched)
            start = bisect(ordered, (scan_position(command), b""))
            chunk = {key: entries[key] for _, key in ordered[start : start + fetched]}
            page = excerpt.scan(command, chunk, fetched, NOW_MS)
        found += page.keys
        cursor = page.cursor
        if cursor == 0:
            break
    wanted = [key for key in entries if pattern is None or key.endswith(b"7")]
    assert sorted(found) == sorted(wanted)


def test_a_position_with_too_many_keys_is_fetched_as_a_whole(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Names that share all 52 bits would take hours to find.
    for module in ("_excerpt", "_scan"):
        monkeypatch.setattr(f"vaylix_storage.keyspace.{module}.position_of", lambda _key: 5 << 20)
    command, excerpt = c.Scan(0, None, 2), Excerpt()
    whole = Keyspace()
    whole.apply([c.Set(key, b"") for key in KEYS], NOW_MS, want_results=False)
    entries = whole.table.entries()
    first = fetch_count(command, 0)
    assert excerpt.scan(command, dict(list(entries.items())[:first]), first, NOW_MS) is None
    more = fetch_count(command, first)
    page = excerpt.scan(command, entries, more, NOW_MS)
    assert page is not None
    assert len(page.keys) >= 2
