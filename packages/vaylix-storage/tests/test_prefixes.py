"""Pages and tags of prefixes are the same with a whole index, a part of one, and none."""

from __future__ import annotations

from random import Random

import pytest

from vaylix_storage import Keyspace, Tag, reply_bytes
from vaylix_storage import commands as c
from vaylix_storage.keyspace._results import PREFIX_KEYS_MAX

LETTERS = (b"a", b"*", b"\0", b"\xff")


def apply(keyspace, *commands, now_ms=1):
    return keyspace.apply(commands, now_ms, want_results=True)[-1]


def filled(keys, *, native=None) -> Keyspace:
    keyspace = Keyspace(native=native)
    keyspace.enable_revisions()
    apply(keyspace, *(c.Set(key, b"v") for key in keys))
    return keyspace


def build(keyspace) -> None:
    while not keyspace.table.build_index(1000):
        pass


def change(keyspace, chance, now_ms) -> None:
    def key() -> bytes:
        return b"".join(chance.choices(LETTERS, k=chance.randint(1, 6)))

    failing = (c.Set(b"a", b"text"), c.Incr(b"a"))
    entries = tuple((key(), b"restored", 1, 0) for _ in range(50))
    usual = [
        [c.Set(key(), b"v") for _ in range(150)],
        [c.Set(key(), b"v" * 500, c.SetOptions(ttl_ms=chance.randint(1, 9))) for _ in range(30)],
        [c.Del(tuple(key() for _ in range(60)))],
        [c.Rename(key(), key())],
        [c.Expire(key(), 50) for _ in range(20)],
        [c.Persist(key()) for _ in range(20)],
        [c.Exec((c.Set(key(), b"v"), c.Del((key(),)), *failing))],
        [c.Exec((c.Clear(), c.Set(key(), b"v"), *failing))],
    ]
    rare = [
        [c.Clear()],
        [c.Exec((c.Clear(), c.Set(key(), b"v")))],
        [c.RestoreBegin(b"r"), c.RestoreChunk(b"r", entries), c.RestoreCommit(b"r", 1)],
    ]
    if chance.random() < 0.01:
        other = filled([key() for _ in range(200)])
        keyspace.replace_with(other)
    else:
        apply(keyspace, *chance.choice(rare if chance.random() < 0.04 else usual), now_ms=now_ms)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(4))
def test_pages_and_tags_match_the_entries_while_the_index_is_built_and_after(seed: int) -> None:
    chance, keyspace = Random(seed), filled([b"a"])
    for now_ms in range(1, 200):
        change(keyspace, chance, now_ms)
        if now_ms > 20:
            keyspace.table.build_index(300)
        prefix = b"".join(chance.choices(LETTERS, k=chance.randint(0, 2)))
        after = chance.choice((None, b"", prefix, prefix + b"a", b"a"))
        count = chance.choice((None, 1, 7))
        live = {
            key: entry
            for key, entry in sorted(keyspace.table.entries().items())
            if key.startswith(prefix) and not 0 < entry.expires_at_ms <= now_ms
        }
        rest = [key for key in live if after is None or key > after]
        page = apply(keyspace, c.ReadPrefix(prefix, after, count), now_ms=now_ms)
        assert [(item.key, item.value) for item in page.items] == [
            (key, live[key].value) for key in rest[:count]
        ]
        assert page.has_more is (len(rest) > len(page.items))
        tag = Tag(max((entry.revision for entry in live.values()), default=0), len(live))
        expiries = [entry.expires_at_ms for entry in live.values() if entry.expires_at_ms]
        assert page.tag == tag
        assert keyspace.tag(prefix, now_ms, is_prefix=True) == (tag, min(expiries, default=0))
    build(keyspace)
    indexed = [key for block in keyspace.table.index.release_blocks() for key in block]
    assert indexed == sorted(keyspace.table.entries())


def test_a_keyspace_that_is_not_asked_keeps_no_index_and_no_changes() -> None:
    keyspace = filled([b"a"])
    apply(keyspace, c.ReadPrefix(b""), c.Clear(), c.RestoreBegin(b"r"), c.RestoreCommit(b"r", 0))
    assert (keyspace.table.index, keyspace.table.changed) == (None, None)


def test_a_restore_brings_its_index() -> None:
    keyspace = filled([b"a"])
    build(keyspace)
    chunk = c.RestoreChunk(b"r", ((b"b", b"v", 1, 0),))
    apply(keyspace, c.RestoreBegin(b"r"), chunk, c.RestoreCommit(b"r", 1))
    assert keyspace.table.index.is_complete
    assert [item.key for item in apply(keyspace, c.ReadPrefix(b"")).items] == [b"b"]


def test_only_live_keys_count_for_the_largest_prefix_with_a_tag() -> None:
    keyspace = filled([b"p/%d" % number for number in range(PREFIX_KEYS_MAX)])
    build(keyspace)
    page = apply(keyspace, c.Set(b"p/more", b"", c.SetOptions(ttl_ms=5)), c.ReadPrefix(b"p/"))
    assert (len(page.items), page.has_more, page.tag) == (PREFIX_KEYS_MAX, True, None)
    assert keyspace.tag(b"p/", 6, is_prefix=True)[0].count == PREFIX_KEYS_MAX


def test_live_keys_behind_many_dead_ones_count() -> None:
    keyspace = filled([b"p/z"])
    dead = c.SetOptions(ttl_ms=5)
    apply(keyspace, *(c.Set(b"p/%d" % each, b"", dead) for each in range(3 * PREFIX_KEYS_MAX)))
    build(keyspace)
    assert keyspace.tag(b"p/", 6, is_prefix=True)[0].count == 1


def test_a_page_of_a_prefix_without_a_tag_looks_up_few_keys(monkeypatch) -> None:
    keyspace = Keyspace(native=False)
    apply(keyspace, *(c.Set(b"p/%d" % number, b"") for number in range(PREFIX_KEYS_MAX + 1)))
    build(keyspace)
    looked_up, find = [], keyspace.table.find

    def counting_find(key, now_ms):
        looked_up.append(key)
        return find(key, now_ms)

    monkeypatch.setattr(keyspace.table, "find", counting_find)
    page = apply(keyspace, c.ReadPrefix(b"p/", None, 1))
    assert (len(page.items), page.tag) == (1, None)
    assert len(looked_up) < PREFIX_KEYS_MAX // 10


def test_a_page_ends_at_its_size_but_has_one_item() -> None:
    keyspace = filled([b"a", b"b", b"c"])
    two = reply_bytes(apply(keyspace, c.ReadPrefix(b"", None, 2)))
    pages = [apply(keyspace, c.ReadPrefix(b"", None, None, size)) for size in (0, two - 1, two)]
    assert [(len(page.items), page.has_more) for page in pages] == [(1, True), (1, True), (2, True)]


def test_both_forms_of_the_table_have_the_same_tag() -> None:
    keys, tags = [b"p/%d" % number for number in range(3000)], []
    for keyspace in filled(keys), filled(keys, native=False):
        apply(keyspace, c.Expire(keys[0], 1), c.Expire(keys[1], 9), c.ExpireAt(keys[2], c.U64_MAX))
        tags.append(keyspace.tag(b"p/", 5, is_prefix=True))
    assert tags[0] == tags[1]
    assert tags[0][0].count == len(keys) - 1
