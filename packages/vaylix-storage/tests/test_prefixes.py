"""Pages, changes and tags of prefixes are the same with a whole index, a part of one, and none."""

from __future__ import annotations

from operator import attrgetter
from random import Random

import pytest

from vaylix_storage import Keyspace, Tag, reply_bytes
from vaylix_storage import commands as c
from vaylix_storage.keyspace._results import PREFIX_KEYS_MAX

LETTERS = (b"a", b"*", b"\0", b"\xff")
KEY = attrgetter("key")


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


def follow(keyspace, groups: dict, prefix: bytes, now_ms: int = 1, bytes_max=None):
    """Bring `groups` up to date as a watch does, and return the replies that it took."""
    replies = []
    while not replies or replies[-1].has_more:
        read = c.ReadPrefix(prefix, reply_bytes_max=bytes_max, known=tuple(groups))
        replies.append(apply(keyspace, read, now_ms=now_ms))
        for digest in replies[-1].gone:
            del groups[digest]
        groups.update(replies[-1].groups)
    return replies


@pytest.mark.parametrize("seed", range(2))
def test_known_groups_and_their_changes_are_the_state_of_the_prefix(seed: int) -> None:
    chance, keyspace, groups = Random(seed), filled([b"a"]), {}
    build(keyspace)
    for now_ms in range(1, 200):
        change(keyspace, chance, now_ms)
        if chance.random() < 0.6:
            replies = follow(keyspace, groups, b"a", now_ms, bytes_max=5000)
            page = apply(keyspace, c.ReadPrefix(b"a"), now_ms=now_ms)
            items = sorted((item for group in groups.values() for item in group), key=KEY)
            assert (tuple(items), replies[-1].tag) == (page.items, page.tag)
            assert max(map(reply_bytes, replies)) <= 5000


def test_a_change_below_the_largest_prefix_is_a_few_items() -> None:
    keyspace, groups = filled([b"p/%d" % number for number in range(PREFIX_KEYS_MAX)]), {}
    build(keyspace)
    follow(keyspace, groups, b"p/")
    assert follow(keyspace, groups, b"p/")[0].groups == ()
    for command, now_ms in [
        (c.Set(b"p/1", b"new"), 1),
        (c.Del((b"p/2",)), 1),
        (c.Expire(b"p/3", 5), 1),
        (c.Get(b"p/3"), 6),
    ]:
        apply(keyspace, command)
        (reply,) = follow(keyspace, groups, b"p/", now_ms)
        ((_, items),) = reply.groups
        assert len(items) < 30
    apply(keyspace, *(c.Set(b"p/more%d" % number, b"") for number in range(3)), now_ms=6)
    assert follow(keyspace, groups, b"p/", 6)[0].tag is None


def test_an_exchange_of_expiries_within_a_group_is_a_change() -> None:
    keys = [b"p/%d" % number for number in range(3000)]
    keyspace, groups = filled([b"q"]), {}
    apply(keyspace, c.MSet(tuple((key, b"") for key in keys)))
    follow(keyspace, groups, b"p/")
    one, other, *_ = map(KEY, max(groups.values(), key=len))
    apply(keyspace, c.Expire(one, 50))
    follow(keyspace, groups, b"p/")
    apply(keyspace, c.Persist(one), c.Expire(other, 50))
    assert len(follow(keyspace, groups, b"p/")[0].groups) == 1


def test_both_forms_of_the_table_have_the_same_digests() -> None:
    keys = [b"p/%d" % number for number in range(3000)]
    replies = []
    for keyspace in filled(keys), filled(keys, native=False):
        apply(keyspace, c.Expire(keys[0], 1), c.Expire(keys[1], 9), c.ExpireAt(keys[2], c.U64_MAX))
        replies.append(follow(keyspace, {7: ()}, b"p/", now_ms=5))
    assert replies[0] == replies[1]


def test_watchers_share_one_pass_until_a_key_is_written_or_expires(monkeypatch) -> None:
    keyspace, passes = filled([b"a", b"b", b"c"], native=False), []
    compare = keyspace.table.compare_groups
    monkeypatch.setattr(
        keyspace.table, "compare_groups", lambda *given: passes.append(1) or compare(*given)
    )

    def count_at(now_ms: int) -> int:
        (count,) = {follow(keyspace, {}, b"", now_ms)[0].tag.count for _ in range(5)}
        return count

    apply(keyspace, c.Expire(b"a", 5))
    assert [count_at(1), count_at(5), count_at(6), count_at(7)] == [3, 3, 2, 2]
    apply(keyspace, c.Del((b"b",)), now_ms=7)
    assert (count_at(7), len(passes)) == (1, 3)
