"""The history has every change of a table, in the same order on every node."""

from __future__ import annotations

import random

import pytest

import vaylix_protocol as vtp
from support.random_hashes import hash_command
from support.streams import apply, updates_of
from vaylix_protocol.follow import RecordType, Subscription, read_records
from vaylix_server.state import history as history_module
from vaylix_server.state.history import History
from vaylix_server.streams import topics as topics_module
from vaylix_server.streams.topics import Topics
from vaylix_storage import Keyspace
from vaylix_storage import commands as c
from vaylix_storage.encoded import IS_NATIVE
from vaylix_storage.internal import journal
from vaylix_storage.testing import random_command

FORMS = sorted({False, IS_NATIVE})
START_MS = 1_800_000_000_000
KEYS = [b"%s%d" % (prefix, n) for prefix in (b"", b"@db1/", b"@db12/") for n in range(4)]
LARGE = b"v" * (journal.VALUE_BYTES_MAX + 1)


class Node:
    def __init__(self, native, size_bytes: int = 1 << 24) -> None:
        self.keyspace = Keyspace(native=native)
        self.keyspace.enable_revisions()
        self.history = History(self.keyspace, size_bytes, START_MS)

    def apply(self, *commands, at: int = 0):
        """Apply a batch; return the position before it."""
        before = self.history.end
        self.keyspace.apply(commands, START_MS + at, want_results=False)
        self.history.note_batch(START_MS + at)
        return before

    def read(self, position, name: bytes = b"", step_bytes: int = 500):
        """Return the updates of a prefix behind a position; None if some are lost."""
        self.history.seal()
        topics = Topics(self.keyspace, self.history, position)
        topic = topics.topic_of(Subscription(name, is_prefix=True))
        while not topics.read(lambda: True, step_bytes):
            if topics.position is None:
                return None
        return None if topic.is_lost else updates_of(read_records(b"".join(topic.records)))

    def changes(self, position) -> list:
        return [
            (kind, item.key, item.value) for _, some in self.read(position) for kind, item in some
        ]

    def has(self, position) -> bool:
        self.history.seal()
        return self.history.has(position)


@pytest.fixture(params=FORMS, ids=lambda native: f"native={native}")
def node(request):
    return Node(request.param)


def any_command(chance, now_ms: int):
    key, ms = chance.choice(KEYS), chance.choice((0, 1, 5, 50))
    command = chance.choice(
        (
            c.Set(key, b"1", c.SetOptions(ttl_ms=ms)),
            c.ExpireAt(key, now_ms + ms),
            c.SetTyped(key, b"\x80", 1, now_ms + ms),
            hash_command(chance, KEYS),
            *[random_command(chance, KEYS, with_revisions=True, with_exec_each=True)] * 4,
        )
    )
    # Clearing restarts the history.
    return c.Del((key,)) if "Clear" in repr(command) else command


def by_key(updates) -> list:
    """Only the changes of one key have an order within an update, and only small values stay."""
    return [
        (position, [(kind, item.key, item.revision, item.expires_at_ms) for kind, item in changes])
        for position, some in updates
        for changes in [sorted(some, key=lambda change: change[1].key)]
    ]


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(6))
def test_nodes_that_free_keys_at_other_times_have_one_history_that_mirrors_the_table(seed):
    chance, now, mirror, iterator, kinds = random.Random(seed), 0, {}, None, set()
    nodes = eager, lazy = Node(IS_NATIVE), Node(FORMS[seed % len(FORMS)])
    for _ in range(150):
        now += chance.choice((0, 1, 1, 7, 60))
        commands = [any_command(chance, START_MS + now) for _ in range(chance.choice((1, 30)))]
        before = eager.apply(*commands, at=now)
        lazy.history.advance(START_MS + now)
        lazy.keyspace.reclaim_ms_max = 0
        assert lazy.apply(*commands, at=now) >= before
        if chance.random() < 0.3:
            now += chance.randrange(40)
            eager.keyspace.expire_step(START_MS + now, 500)
            lazy.history.advance(START_MS + now)
        # An entry that a snapshot awaits is replaced, and not changed in place.
        if chance.random() < 0.2:
            space = eager.keyspace
            iterator = space.abandon_iteration() if iterator else space.begin_iteration()
        updates = eager.read(before)
        assert by_key(updates) == by_key(lazy.read(before))
        assert [position for position, _ in updates] == sorted(dict(updates))
        for kind, item in (change for _, changes in updates for change in changes):
            apply(mirror, kind, item)
            kinds.add(kind)
        assert mirror == {
            key: vtp.make_item(key, each.value, each.revision, each.expires_at_ms, each.kind)
            for key, each in lazy.keyspace.table.entries().items()
            if not 0 < each.expires_at_ms <= START_MS + now
        }
        if updates:
            at = chance.randrange(len(updates))
            for each in nodes:
                assert each.has(updates[at][0])
                assert by_key(each.read(updates[at][0])) == by_key(updates[at + 1 :])
    assert len(kinds) == 4


def test_a_rollback_leaves_no_change_but_a_position(node):
    node.apply(c.Set(b"text", b"x"))
    before = node.apply(c.Exec((c.Set(b"a", b"1"), c.Incr(b"text"))))
    assert node.read(before) == []
    after = node.apply(c.Set(b"b", b"1"))
    assert after > before
    assert node.has(after)


def test_a_large_value_comes_from_the_table_unless_it_is_replaced(node):
    before = node.apply(c.Set(b"a", LARGE), c.Set(b"a", LARGE + b"2"), c.Expire(b"a", 9))
    first, second, _ = (changes[0][1] for _, changes in node.read(before))
    assert (first.value, bool(first.revision)) == (None, True)
    assert (second.value, second.expires_at_ms) == (LARGE + b"2", 0)


def test_only_the_last_put_of_a_transaction_gets_the_stored_value(node):
    before = node.apply(c.Exec((c.Set(b"a", LARGE), c.Set(b"a", LARGE + b"2"))))
    assert [value for _, _, value in node.changes(before)] == [None, LARGE + b"2"]


def test_a_mass_expiry_is_decoded_once_for_all_cursors_ahead_of_it(node, monkeypatch):
    node.apply(*[c.Set(b"key%d" % n, b"", c.SetOptions(ttl_ms=9)) for n in range(20_000)])
    before = node.history.end
    node.history.advance(START_MS + 9)
    assert node.has(before)
    monkeypatch.setattr(journal, "decode_journal", None)
    assert node.has(before)
    assert node.read(before, b"other/") == []


def test_only_positions_of_this_data_are_known(node):
    first = node.apply(c.Set(b"a", b"1"), at=10)
    revision, time_ms = node.apply(c.Set(b"a", b"2"), at=20)
    end = node.history.end
    assert all(map(node.has, (first, (revision, time_ms), (revision, time_ms + 10), end)))
    lost = (revision + 1, time_ms), (revision, time_ms + 11), (first[0], START_MS - 1)
    assert not any(map(node.has, (*lost, (end[0] + 1, end[1]), (end[0], end[1] + 1))))


@pytest.mark.parametrize("cause", ["clear", "time", "batch", "expiries", "snapshot"])
def test_it_restarts_where_changes_are_missing(cause, node, monkeypatch):
    monkeypatch.setattr(history_module, "JOURNAL_BYTES", 2000)
    node = Node(node.keyspace.table.is_native)
    for n in range(200):
        node.apply(c.Set(b"%d" % n, b"", c.SetOptions(ttl_ms=100)), at=50)
    before = node.history.end
    if cause == "clear":
        node.apply(c.Clear(), at=50)
    elif cause == "time":
        node.apply(c.Set(b"a", b""), at=49)
    elif cause == "batch":
        node.apply(*[c.Set(b"a", b"")] * 200, at=50)
    elif cause == "expiries":
        node.history.advance(START_MS + 150)
    else:
        node.history.note_snapshot(START_MS + 51)
    assert node.read(before) is None
    assert not node.has(before)
    before = node.apply(c.Set(b"z", b"1"), at=149 + (cause == "expiries"))
    assert node.changes(before) == [(RecordType.PUT, b"z", b"1")]


def test_it_keeps_its_size_and_the_newest_batch(node):
    node = Node(node.keyspace.table.is_native, 100_000)
    positions = [node.apply(c.Set(b"a", b"v" * 950)) for _ in range(300)]
    assert 80 < sum(map(node.has, positions)) <= 100
    before = node.apply(*[c.Set(b"a", b"v" * 950)] * 300)
    assert len(node.read(before)) == 300


def test_a_large_batch_is_decoded_once_and_other_keys_not_at_all(node, monkeypatch):
    before = node.apply(*[c.Set(b"key%d" % n, b"v" * 100) for n in range(10_000)])
    sizes, decode = [], journal.decode_journal
    monkeypatch.setattr(journal, "decode_journal", lambda x: sizes.append(len(x)) or decode(x))
    assert (node.read(before, b"other/"), sizes) == ([], [])
    assert len(node.read(before, step_bytes=topics_module.STEP_BYTES)) == 10_000
    assert sum(sizes) < 4 * sizes[0]


def test_an_update_with_too_many_large_values_is_a_loss(node, monkeypatch):
    monkeypatch.setattr(topics_module, "UPDATE_BYTES_MAX", 2 * len(LARGE))
    before = node.apply(c.MSet(tuple((b"%d" % n, LARGE) for n in range(4))))
    assert node.read(before) is None
    assert len(node.read(before, b"1")) == 1
