"""The model of a follower: the updates that known writes must cause, by the rules of the manual."""

from bisect import bisect_right
from typing import NamedTuple

from simulation.rules import require

# A put of a larger value may lack it, if a later change has replaced it.
VALUE_BYTES_KEPT = 16 * 1024


class Edit(NamedTuple):
    """A command of a write: `set`, `delete`, `expire` or `persist`."""

    command: str
    key: str
    value: bytes | None = None
    lifetime_ms: int = 0


class Entry(NamedTuple):
    value: bytes | None = None
    revision: int = 0
    expires_at_ms: int = 0


class Event(NamedTuple):
    """A write, or without a revision the expiries of one millisecond."""

    revision: int | None
    time_ms: int
    # The action and the resulting entry, by key.
    changes: dict


def events_of(writes):
    """Return the events of `(revision, time, edits)`, with the expiries that are still to come."""
    events, entries, expiries = [], {}, {}

    def expire(until_ms):
        for time_ms in sorted({each for each in expiries.values() if each <= until_ms}):
            keys = [key for key, each in expiries.items() if each == time_ms]
            events.append(Event(None, time_ms, dict.fromkeys(keys, ("expire", Entry()))))
            for key in keys:
                del entries[key], expiries[key]

    for revision, time_ms, edits in sorted(writes):
        expire(time_ms)
        changes = {}
        for edit in edits:
            if change := _change_of(edit, entries.get(edit.key), revision, time_ms):
                changes[edit.key] = change
                expiries.pop(edit.key, None)
                if change[1].expires_at_ms:
                    expiries[edit.key] = change[1].expires_at_ms
        _apply(entries, changes)
        events.append(Event(revision, time_ms, changes))
    expire(max(expiries.values(), default=0))
    return events


def _change_of(edit, entry, revision, time_ms):
    expires_at_ms = edit.lifetime_ms and time_ms + edit.lifetime_ms
    if edit.command == "set":
        return "put", Entry(edit.value, revision, expires_at_ms)
    if entry is None or (edit.command == "persist" and not entry.expires_at_ms):
        return None
    if edit.command == "delete":
        return "delete", Entry()
    return "renew", entry._replace(expires_at_ms=expires_at_ms)


def _apply(entries, changes):
    for key, (_, entry) in changes.items():
        if entry.revision:
            entries[key] = entry
        else:
            del entries[key]


def entry_of(item):
    return Entry(item.value if item.has_value else None, item.revision, item.expires_at_ms)


class Replay:
    """Compares the updates of one follower with the events of the keys that it `covers`."""

    def __init__(self, events, covers):
        self._events = []
        for event in events:
            if changes := {key: each for key, each in event.changes.items() if covers(key)}:
                self._events.append(event._replace(changes=changes))
        self._indexes = {_name_of(event): index for index, event in enumerate(self._events)}
        # The events that the follower has had, and the entries after them.
        self._count, self._entries = 0, {}

    def missing_events(self, revision, time_ms):
        """Return the events up to a position that the follower has not had."""
        return self._events[self._count : self._count_until(revision, time_ms)]

    def take(self, update, time_ms):
        if update.is_reset:
            self._take_reset(update, time_ms)
            return
        is_expiry = update.changes[0].action == "expire"
        index = self._indexes.get((None if is_expiry else update.revision, time_ms))
        require(index is not None, "a follower gets only changes that were made", _brief(update))
        require(index >= self._count, "a follower gets no change twice", _brief(update))
        skipped = self._events[self._count : index]
        require(not skipped, "a follower misses no change", _brief(skipped), _brief(update))
        event = self._events[index]
        rule = "an update is one whole transaction, or the expiries of one millisecond"
        keys = sorted(item.key for _, item in update.changes)
        require(keys == sorted(event.changes), rule, _brief(update), "not", _brief(event))
        for action, item in update.changes:
            change = action, entry_of(item)
            is_right = change in self._forms_of(index, item.key)
            require(is_right, "a change has its true item", _brief(change), "not", _brief(event))
        self._advance(index + 1)

    def _forms_of(self, index, key):
        action, entry = change = self._events[index].changes[key]
        without_value = action, entry._replace(value=None)
        if action != "put":
            return [without_value]
        later = (each.changes[key][0] for each in self._events[index + 1 :] if key in each.changes)
        may_lack = len(entry.value) > VALUE_BYTES_KEPT and any(each != "renew" for each in later)
        return [change, without_value] if may_lack else [change]

    def _take_reset(self, update, time_ms):
        count = self._count_until(update.revision, time_ms)
        require(count >= self._count, "a reset does not go back", _brief(update))
        self._advance(count)
        found = [(action, item.key, entry_of(item)) for action, item in update.changes]
        right = [("put", *each) for each in sorted(self._entries.items())]
        wrong = [each for each in (*found, *right) if (each in found) != (each in right)]
        require(found == right, "a reset lists the keys of one moment", _brief(wrong))

    def _count_until(self, revision, time_ms):
        def is_later(event):
            return event.time_ms > time_ms if event.revision is None else event.revision > revision

        return bisect_right(self._events, False, key=is_later)

    def _advance(self, count):
        for event in self._events[self._count : count]:
            _apply(self._entries, event.changes)
        self._count = count


def _name_of(event):
    return event.revision, event.time_ms


def _brief(anything):
    return f"{anything!s:.600}"
