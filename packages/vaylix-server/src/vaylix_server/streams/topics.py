"""Finds the changes of keys and prefixes in the history, and gives them their wire form. Pure."""

from __future__ import annotations

from collections import Counter
from operator import attrgetter
from typing import TYPE_CHECKING, Final, Generic, TypeVar

import vaylix_protocol as vtp
from vaylix_protocol.follow import RecordType, change_record, head_record
from vaylix_server.waits.prefix_map import PrefixMap
from vaylix_storage.internal import journal

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_protocol.follow import Subscription
    from vaylix_server.state.history import Chunk, History, Position, Update
    from vaylix_storage import Keyspace


M = TypeVar("M")

# The size of a page, and of what a member that is behind reads in one step.
STEP_BYTES: Final = 64 * 1024
# A transaction that edits many large values is a loss for their topics. Not Final: tests lower it.
UPDATE_BYTES_MAX = 24 * 1024 * 1024
# A chunk is not decoded if it lacks the first bytes of all names, unless there are too many kinds.
_HEAD_BYTES: Final = 4
_HEADS_MAX: Final = 8
_KEY: Final = attrgetter("key")
_RECORD_TYPES: Final[dict[int, int]] = {
    journal.PUT: RecordType.PUT,
    journal.DELETE: RecordType.DELETE,
    journal.EXPIRE: RecordType.EXPIRE,
    journal.RENEW: RecordType.RENEW,
}


class Topic(Generic[M]):
    """A key or prefix with its members, and the records that these have not been given yet."""

    def __init__(self) -> None:
        self.members: dict[M, None] = {}
        self.records: list[bytes] = []
        self.size_bytes = 0
        # The position before the records, and that of their last update.
        self.since: Position = (0, 0)
        self.until: Position = (0, 0)
        # False while all records are renewals.
        self.has_changes = False
        # Whether its records lack changes, so that its members need a reset.
        self.is_lost = False

    @property
    def is_due(self) -> bool:
        """Whether the records are worth a send. Renewals wait for a change or a beat."""
        return self.has_changes or self.size_bytes >= STEP_BYTES


class Topics(Generic[M]):
    """Topics that have read the history up to one `position`; None once changes are lost."""

    def __init__(self, keyspace: Keyspace, history: History, position: Position) -> None:
        self._keyspace = keyspace
        self._history = history
        self.position: Position | None = position
        self._keys: dict[bytes, Topic[M]] = {}
        self._prefixes: PrefixMap[Topic[M]] = PrefixMap()
        self._heads: Counter[bytes] = Counter()
        # Those that have records, and those that have gained some since `take_fresh`.
        self.filled: dict[Topic[M], None] = {}
        self._fresh: dict[Topic[M], None] = {}

    def topic_of(self, wish: Subscription) -> Topic[M]:
        """Return the topic of a key or prefix, which may be new."""
        topic = (self._prefixes.by_name if wish.is_prefix else self._keys).get(wish.name)
        if topic is None:
            topic = Topic()
            self._heads[wish.name[:_HEAD_BYTES]] += 1
            if wish.is_prefix:
                self._prefixes.add(wish.name, topic)
            else:
                self._keys[wish.name] = topic
        return topic

    def all(self) -> list[Topic[M]]:
        """Return all topics."""
        return [*self._keys.values(), *self._prefixes.by_name.values()]

    def take_fresh(self) -> list[Topic[M]]:
        """Return the topics that have gained records since the last call."""
        fresh, self._fresh = self._fresh, {}
        return list(fresh)

    def take(self, topic: Topic[M]) -> list[bytes]:
        """Return the records of a topic, and drop them."""
        self.filled.pop(topic, None)
        records, topic.records = topic.records, []
        topic.size_bytes, topic.has_changes = 0, False
        return records

    def leave(self, wish: Subscription, member: M, topic: Topic[M]) -> None:
        """Remove a member, and with the last one its topic."""
        del topic.members[member]
        if topic.members:
            return
        self.take(topic)
        head = wish.name[:_HEAD_BYTES]
        self._heads[head] -= 1
        if not self._heads[head]:
            del self._heads[head]
        if wish.is_prefix:
            self._prefixes.remove(wish.name)
        else:
            del self._keys[wish.name]

    def read(self, has_time: Callable[[], bool], bytes_max: int) -> bool:
        """Read about so many bytes of the sealed history; return whether its end is reached."""
        history, heads = self._history, self._heads
        if self.position is not None and self.position < history.start:
            self.position = None
        while self.position is not None:
            chunk = history.chunk_after(self.position) if heads else None
            if chunk is None:
                self.position = history.end
            elif len(heads) > _HEADS_MAX or any(head in chunk.data for head in heads):
                bytes_max -= self._read_chunk(chunk, self.position, bytes_max)
            else:
                self.position = chunk.end
            if self.position == history.end:
                return True
            if bytes_max <= 0 or not has_time():
                break
        return False

    def _read_chunk(self, chunk: Chunk, position: Position, bytes_max: int) -> int:
        """Advance `position`, and return the size of the new records."""
        records, size_bytes = chunk.records(), 0
        matches = self._matches(list(map(_KEY, records)))
        updates = chunk.updates(records) if matches else []
        self._history.split(chunk, updates)
        for update in updates:
            if update[0] > position:
                size_bytes += self._read_update(update, position, matches)
                position = update[0]
            if size_bytes >= bytes_max:
                self.position = position
                return size_bytes
        self.position = chunk.end
        return size_bytes

    def _matches(self, keys: list[bytes]) -> dict[bytes, list[Topic[M]]]:
        matches = {key: [self._keys[key]] for key in self._keys.keys() & keys}
        for key, topic in self._prefixes.matches(keys):
            matches.setdefault(key, []).append(topic)
        return matches

    def _read_update(
        self, update: Update, before: Position, matches: dict[bytes, list[Topic[M]]]
    ) -> int:
        """Give the topics their records; return the size of those."""
        (position, records), size_bytes = update, 0
        records = [each for each in records if each.key in matches and each.action != journal.WRITE]
        stored = self._with_stored_value(records) if records else {}
        for record in records:
            is_stored = stored.get(record.key) is record
            is_lost = is_stored and size_bytes > UPDATE_BYTES_MAX
            item = self._item_of(record, is_stored=is_stored and not is_lost)
            encoded = change_record(_RECORD_TYPES[record.action], item)
            size_bytes += len(encoded)
            for topic in matches[record.key]:
                if not topic.records:
                    topic.since, self.filled[topic] = before, None
                if topic.until != position:
                    topic.until, self._fresh[topic] = position, None
                    topic.records.append(head_record(*position))
                topic.records.append(encoded)
                topic.size_bytes += len(encoded)
                topic.has_changes |= record.action != journal.RENEW
                topic.is_lost |= is_lost
        return size_bytes

    def _with_stored_value(self, records: list[journal.Record]) -> dict[bytes, journal.Record]:
        """Return the puts whose value only the table has. Those of one update share a revision."""
        table = self._keyspace.table
        puts = {each.key: each for each in records if each.action == journal.PUT}
        return {
            key: put
            for key, put in puts.items()
            if put.value is None and (table.stamp(key, 0) or (0, 0))[0] == put.revision
        }

    def _item_of(self, record: journal.Record, *, is_stored: bool) -> vtp.Item:
        key, value = record.key, record.value
        if record.action in {journal.DELETE, journal.EXPIRE}:
            return vtp.Item(key, None, 0, 0)
        if is_stored and (entry := self._keyspace.table.find(key, 0)) is not None:
            value = entry.value
        kind = 0 if value is None else record.kind
        return vtp.make_item(key, value, record.revision, record.time_ms, kind)


def list_page(
    keyspace: Keyspace, wish: Subscription, start: bytes, now_ms: int
) -> tuple[list[bytes], bytes | None]:
    """Return a PUT for each of some keys from `start` on, and the next start; None at the end.

    A prefix needs the complete index.
    """
    table, index = keyspace.table, keyspace.table.index
    keys = index.items_from(start) if wish.is_prefix and index is not None else [wish.name]
    records: list[bytes] = []
    size_bytes = 0
    for key in keys:
        if not key.startswith(wish.name):
            return records, None
        if size_bytes >= STEP_BYTES:
            return records, key
        if (entry := table.find(key, now_ms)) is not None:
            item = vtp.make_item(key, entry.value, entry.revision, entry.expires_at_ms, entry.kind)
            records.append(change_record(RecordType.PUT, item))
            size_bytes += len(records[-1])
    return records, keys[-1] + b"\0" if keys and wish.is_prefix else None
