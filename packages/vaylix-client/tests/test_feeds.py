"""Feeds, followers and the shared stream, with scripted parts."""

from __future__ import annotations

import asyncio
import pickle
import random

import pytest

import vaylix_protocol as vtp
from vaylix_client import InvalidCallError, Item, errors
from vaylix_client._aio.shared_stream import SharedStream
from vaylix_client._base.settings import Settings
from vaylix_client._commands.followers import KeyFollower, PrefixFollower, UpdateFollower, _pull
from vaylix_client._connection import feeds
from vaylix_client._connection.feeds import Feed, Stream
from vaylix_client._connection.parts import NextParts
from vaylix_client._connection.route import Route
from vaylix_client._connection.steps import Operation, Poll, Pull, Runtime, Send
from vaylix_client._connection.updates import Change, Mirror, cursor_text, parse_cursor
from vaylix_protocol import ErrorCode, Tag, error_reply
from vaylix_protocol.follow import (
    EVERY_POSITION,
    RESET_RECORD,
    Cursor,
    Part,
    RecordType,
    Subscription,
    change_record,
    current_record,
    head_record,
    refused_record,
)

SOURCE, NOW = 7, 1_800_000_000_000
DENIED = refused_record(error_reply(ErrorCode.PERMISSION_DENIED))


def put(key, value, revision, *, kind=0, expires_at_ms=0):
    item = vtp.make_item(key, value, revision, expires_at_ms, kind)
    return head_record(revision, NOW) + change_record(RecordType.PUT, item)


def current(revision, time_ms=NOW):
    return current_record(Cursor(SOURCE, revision, time_ms))


def part(*records, position=0):
    return Part(position, True, b"".join(records))


def new_feed(name=b"k", *, shows_hashes=False):
    subscription = Subscription(name, True, True, Cursor(SOURCE, 0, NOW))
    return Feed(subscription, shows_hashes=shows_hashes)


def values(feed):
    return [[item.value for _, item in update.changes] for update in feed.updates]


@pytest.mark.parametrize("seed", range(20))
def test_a_stream_that_is_cut_at_any_byte_leaves_no_gap_and_no_repeat(seed):
    draw, feed = random.Random(seed), new_feed()
    history = [put(b"k1", b"%d" % n, n) + put(b"k2", b"", n)[17:] for n in range(1, 21)]
    while feed.cursor.revision < len(history):
        stream = Stream([feed])
        (asked,) = stream.call.command.subscriptions
        parts = []
        for data in history[asked.after.revision :]:
            cut = draw.randrange(len(data))
            parts += Part(0, False, data[:cut]), Part(0, True, data[cut:])
        stream.receive(parts[: draw.randrange(8)])
        stream.end()
        stream.receive(parts)
    assert values(feed) == [[b"%d" % n, b""] for n in range(1, 21)]


def test_a_reset_merges_its_pages_with_the_changes_between_them():
    stream = Stream([feed := new_feed()])
    deletion = head_record(9, NOW) + change_record(RecordType.DELETE, vtp.Item(b"ka", None, 0, 0))
    stream.receive([part(RESET_RECORD, put(b"ka", b"1", 1), put(b"kb", b"2", 2))])
    stream.receive([part(deletion, put(b"kz", b"new", 10), put(b"kc", b"3", 3))])
    assert not feed.updates
    assert stream.would_start_over
    stream.receive([part(current(10))])
    assert values(feed) == [[b"2", b"3", b"new"]]
    assert (feed.updates[0].is_reset, feed.updates[0].revision) == (True, 10)


def test_an_interrupted_listing_is_dropped_and_does_not_move_the_cursor():
    Stream([feed := new_feed()]).receive([part(RESET_RECORD, put(b"ka", b"1", 1))])
    stream = Stream([feed])
    assert stream.call.command.subscriptions[0].after.revision == 0
    stream.receive([part(RESET_RECORD, put(b"kb", b"2", 2), current(2))])
    assert values(feed) == [[b"2"]]


@pytest.mark.parametrize("ending", [DENIED, b"\x63", put(b"k", b"v", 2)[:-1]])
def test_a_refusal_or_garbage_ends_only_its_feed_and_follows_its_updates(ending):
    stream = Stream([refused := new_feed(), other := new_feed()])
    stream.receive([part(put(b"k", b"1", 1)), part(ending), part(DENIED, position=2)])
    stream.receive([part(current(5), position=EVERY_POSITION)])
    assert (refused.cursor.revision, other.cursor.revision, other.refusal) == (1, 5, None)
    assert Operation(_pull(refused)).step is None
    refused.updates.clear()
    with pytest.raises(errors.ClientError) as raised:
        Operation(_pull(refused))
    assert not raised.value.retryable


def test_a_replaced_value_a_hash_a_renewal_and_an_absent_key_all_look_different():
    renewal = change_record(RecordType.RENEW, vtp.Item(b"k", None, 3, NOW + 2000))
    expiry = change_record(RecordType.EXPIRE, vtp.Item(b"k", None, 3, NOW))
    records = put(b"k", None, 1), put(b"k", b"h", 2, kind=1), put(b"k", b"", 3), renewal, expiry
    plain, typed = new_feed(), new_feed(shows_hashes=True)
    Stream([plain, typed]).receive([part(*records, position=EVERY_POSITION)])
    items = [item for update in plain.updates for _, item in update.changes]
    replaced, hashed, _, renewed, expired = items
    assert [(item.exists, item.has_value, item.kind) for item in items] == [
        (True, False, 0),
        (True, False, 1),
        (True, True, 0),
        (True, False, 0),
        (False, False, 0),
    ]
    for item in replaced, pickle.loads(pickle.dumps(replaced)), typed.updates[0].changes[0].item:
        with pytest.raises(errors.ValueReplacedError, match=r"CLI-013.*'k'.*has_value"):
            _ = item.value
    with pytest.raises(errors.WrongKindError):
        _ = hashed.value
    assert typed.updates[1].changes[0].item.value == b"h"
    assert (renewed.ttl, expired) == (2, Item("k", None, 0))


GOOD = cursor_text(Cursor(2**64 - 1, 5, NOW))


@pytest.mark.parametrize(
    "text",
    ["", "12", GOOD[:-1], GOOD[1:], GOOD + "\n", "f" + GOOD, GOOD + "0" * 7, GOOD + "9" * 5000]
    + [GOOD.replace("-5-", bad) for bad in ("--5-", f"-{2**64}-", "-\u0665-")],
)
def test_a_bad_cursor_is_refused_with_a_remedy(text):
    assert parse_cursor(GOOD) == Cursor(2**64 - 1, 5, NOW)
    with pytest.raises(InvalidCallError, match="not a cursor; pass the `cursor`"):
        parse_cursor(text)


@pytest.mark.parametrize("seed", range(20))
def test_a_mirror_has_the_sorted_items_and_the_tag_of_its_model(seed):
    draw, mirror, model = random.Random(seed), Mirror(), {}
    for revision in range(1, 60):
        changes = []
        for key in draw.sample(["a", "b", "bb", "c", "é", "\U0001f600"], 2):
            expiry = draw.choice([0, NOW + 1000]) if revision > 30 else 0
            if (action := draw.choice(["put", "delete", "renew"])) == "put":
                model[key] = Item(key, b"v", revision, None, expiry)
            elif action == "delete":
                model.pop(key, None)
            elif key in model:
                model[key] = Item(key, b"v", model[key].revision, None, expiry)
            changes.append(Change(action, model.get(key, Item(key, None, 0))))
        mirror.apply(changes * draw.choice([1, 2]))
        items = mirror.items(NOW)
        assert items == [model[key] for key in sorted(model, key=str.encode)]
        assert all(item.ttl == (1 if item.expires_at_ms else None) for item in items)
        assert mirror.tag() == Tag(max((each.revision for each in items), default=0), len(items))


class Caller:
    """Drives a follower as a watch does, with a clock that only the test moves."""

    def __init__(self, kind, *arguments, **options):
        self.now, self.route, self.streams = 0.0, Route(Settings()), []
        runtime = Runtime(lambda: self.now, lambda: self.now, lambda: 0.5, lambda: False, 30)
        self.follower = kind(runtime, self.route, "k", *arguments, **options)

    def begin(self):
        self.follower.deadline(None)
        self.operation = Operation(self.follower.step())

    def arrive(self, *records):
        """Answer the pull; return the outcome, or None if the step goes on."""
        feed = self.operation.step.feed
        if feed.stream is None:
            self.streams.append(Stream([feed]))
        feed.stream.receive([part(*records)])
        self.operation.resume(None)
        return None if self.operation.step else self.follower.deliver(self.operation.result)

    def next(self, *records):
        self.begin()
        return self.arrive(*records)


def test_a_watch_skips_a_state_that_lacks_a_value():
    caller = Caller(KeyFollower)
    assert caller.next(RESET_RECORD, current(0)) == Item("k", None, 0)
    assert caller.next(put(b"k", None, 1)) is None
    assert caller.arrive(put(b"k", b"2", 2)).value == b"2"


def test_a_renewal_is_no_state_but_shows_in_the_next_one():
    caller = Caller(PrefixFollower)
    first = caller.next(RESET_RECORD, put(b"ka", b"1", 1), put(b"kb", b"2", 2), current(2))
    renewal = change_record(RecordType.RENEW, vtp.Item(b"kb", None, 2, NOW + 5000))
    assert caller.next(head_record(3, NOW), renewal) is None
    second = caller.arrive(put(b"kc", b"3", 4), current(4, NOW + 1000))
    assert [(item.value, item.ttl) for item in second] == [(b"1", None), (b"2", 4), (b"3", None)]
    assert second[0] is first[0]
    assert first[1].ttl is None


@pytest.mark.parametrize("cause", ["write", "absence", "lag", "timeout", None])
def test_a_watch_catches_up_where_its_caller_could_tell_an_old_state(cause):
    caller = Caller(PrefixFollower)
    caller.next(RESET_RECORD, current(0))
    caller.now += 0.06 if cause == "lag" else 0
    caller.next(put(b"k", b"1", 1))
    caller.now += 0.2 if cause == "absence" else 0.06
    if cause == "write":
        caller.route.latest_write.request_id = b"new"
    caller.begin()
    if cause == "timeout":
        caller.follower.deadline(None)
    state = caller.arrive(put(b"k", b"2", 2))
    if cause is None:
        assert (state[0].value, len(caller.streams)) == (b"2", 1)
    else:
        assert state is None
        assert caller.arrive(put(b"k", b"3", 3), current(3))[0].value == b"3"
        assert len(caller.streams) == 2


def test_a_watch_skips_the_backlog_of_a_stream_that_lags():
    caller = Caller(KeyFollower)
    caller.next(RESET_RECORD, current(0))
    caller.begin()
    caller.now += 5
    assert caller.arrive(put(b"k", b"1", 1), current(1, NOW + 5000)).value == b"1"
    caller.begin()
    caller.now += 1
    assert caller.arrive(put(b"k", b"2", 2), current(2, NOW + 5001)) is None
    assert caller.operation.step.feed.cursor is None
    assert caller.arrive(RESET_RECORD, put(b"k", b"9", 9), current(9)).value == b"9"
    # A clock that has jumped costs only one new stream.
    assert caller.next(put(b"k", b"10", 10)).value == b"10"


@pytest.mark.parametrize(("key_count", "lists_again"), [(1, True), (300, False)])
def test_a_prefix_is_listed_again_only_if_its_replay_costs_more(key_count, lists_again):
    caller = Caller(PrefixFollower)
    caller.next(RESET_RECORD, *[put(b"k%d" % n, b"", 1) for n in range(key_count)], current(1))
    caller.now += 1
    assert caller.next(*[put(b"k0", b"", revision) for revision in range(2, 202)]) is None
    feed = caller.operation.step.feed
    assert (feed.stream is None, feed.cursor is None) == (lists_again, lists_again)


def test_a_listing_does_not_count_as_a_replay():
    caller = Caller(PrefixFollower)
    caller.begin()
    feed = caller.operation.step.feed
    Stream([feed])
    listing = [put(b"k%d" % n, b"", 1) for n in range(300)]
    changes = [put(b"k0", b"", revision) for revision in range(2, 202)]
    feed.receive(Part(0, is_last=True, data=b"".join([RESET_RECORD, *listing, current(1)])))
    # Another watch of the connection renews the stream.
    Stream([feed])
    assert caller.arrive(*changes) is None
    assert feed.cursor is not None


def test_after_a_write_a_waiting_watch_needs_no_stream_of_its_own():
    caller = Caller(KeyFollower)
    caller.next(RESET_RECORD, current(0))
    caller.route.latest_write.request_id = b"new"
    caller.begin()
    assert caller.arrive(current(1)) is None
    feed = caller.operation.step.feed
    assert [feed.stream] == caller.streams
    # Another watch of the connection renews the stream.
    Stream([feed])
    assert caller.arrive(put(b"k", b"2", 2)) is None
    assert caller.arrive(current(2)).value == b"2"
    assert len(caller.streams) == 1


def test_a_watch_that_polls_goes_over_to_the_stream_without_repeating_its_state():
    unsupported = errors.UnsupportedCommandError.of(ErrorCode.UNSUPPORTED_COMMAND, "")
    caller = Caller(KeyFollower)
    caller.begin()
    caller.operation.resume(unsupported)
    assert isinstance(caller.operation.step, Send)
    caller.operation.resume(Item("k", b"1", 1))
    caller.follower.deliver(caller.operation.result)
    caller.begin()
    caller.operation.resume(unsupported)
    assert isinstance(caller.operation.step, Poll)
    caller.operation.resume(False)
    assert caller.arrive(RESET_RECORD, put(b"k", b"1", 1), current(1)) is None
    assert caller.arrive(put(b"k", b"2", 2)).value == b"2"


def test_a_resumed_follower_outlasts_an_outage_before_its_first_update():
    caller = Caller(UpdateFollower, GOOD, is_prefix=False)
    assert caller.next(current(5)) is None
    caller.now += 1000
    caller.operation.resume(errors.ConnectError.of(ErrorCode.NOT_LEADER, "", retryable=True))
    caller.operation.resume(None)
    assert isinstance(caller.operation.step, Pull)


class Script:
    """The connection of a shared stream. `follows` has the names of each FOLLOW."""

    def __init__(self):
        self.follows, self._outcomes = [], asyncio.Queue()
        self.shared = SharedStream(self._execute)

    async def _execute(self, call):
        if type(call.command) is not NextParts:
            self.follows.append([each.name for each in call.command.subscriptions])
        return call.result(await self._outcomes.get())

    async def send(self, outcome):
        self._outcomes.put_nowait(outcome)
        await turns()

    async def pull(self, feed):
        feed.has_news = False
        task = asyncio.create_task(self.shared.pull(feed))
        await turns()
        return task


async def turns():
    for _ in range(10):
        await asyncio.sleep(0)


@pytest.fixture
def script():
    return Script()


async def test_a_further_watch_does_not_restart_a_listing(script):
    first = await script.pull(new_feed(b"a"))
    await script.send([part(RESET_RECORD)])
    second = await script.pull(new_feed(b"b"))
    await script.send([part(put(b"a", b"1", 1))])
    assert script.follows == [[b"a"]]
    await script.send([part(current(1))])
    assert (script.follows[1:], first.done(), second.done()) == ([[b"a", b"b"]], True, False)
    await script.send([part(current(1), position=EVERY_POSITION)])
    await second


async def test_a_watch_that_is_not_read_leaves_the_stream_until_it_is(script, monkeypatch):
    monkeypatch.setattr(feeds, "UNREAD_BYTES_MAX", 5000)
    await script.pull(unread := new_feed())
    for revision in range(1, 50):
        await script.send([part(put(b"k", b"", revision))])
    assert (len(unread.updates), script.follows) == (10, [[b"k"], []])
    unread.updates.clear()
    pull = await script.pull(unread)
    assert unread.stream.call.command.subscriptions[0].after.revision == 10
    await script.send([part(current(10))])
    await pull


async def test_a_limit_that_the_watches_exceed_together_ends_only_the_latest(script):
    await script.pull(first := new_feed(b"a"))
    await script.send([part(current(0))])
    kept, refused = await script.pull(first), await script.pull(second := new_feed(b"b"))
    await script.send(error_reply(ErrorCode.QUOTA_EXCEEDED))
    await refused
    assert isinstance(second.refusal, errors.QuotaExceededError)
    await script.send([part(put(b"a", b"1", 1))])
    await kept
    assert (values(first), script.follows[-1]) == ([[b"1"]], [b"a"])


async def test_the_watches_of_a_stream_back_off_together(script, monkeypatch):
    monkeypatch.setattr("vaylix_client._aio.shared_stream.backoff_seconds", lambda *_: 600)
    failed = await script.pull(new_feed(b"a"))
    await script.send(error_reply(ErrorCode.NOT_LEADER))
    later = await script.pull(new_feed(b"b"))
    assert (script.follows, script.shared.failures) == ([[b"a"]], 1)
    script.shared.close()
    outcomes = await asyncio.gather(failed, later, return_exceptions=True)
    assert list(map(type, outcomes)) == [errors.NotLeaderError, errors.NotSentError]
