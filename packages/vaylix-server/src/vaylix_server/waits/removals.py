"""The latest deletes and expiries, from which plugins make indexes that rise with each change.

- They are neither logged nor in snapshots. What a node does not know lies below its horizon.
- The history fills the newer of two generations. When that has a MiB, the older one is forgotten.
  So the start of the newer one, the checkpoint, stays at or above the horizon for a whole
  generation, however fast other keys are deleted.
- A watched key or prefix keeps its last removal beyond that, and so its horizon and checkpoint.
- All is forgotten when a generation has run out of room, or the history restarts.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from dataclasses import dataclass
from itertools import islice, takewhile
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from vaylix_server.wire_protocols import Removals
from vaylix_storage.internal import journal, revision_before

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_protocol import Selector
    from vaylix_server.state.history import Chunk, History
    from vaylix_storage import Keyspace


# Not Final: tests lower these. Only a burst between two polls fills a generation this far.
GENERATION_BYTES = 16 * 1024 * 1024
# For the watched keys, and again for the watched prefixes.
WATCHED_BYTES = 8 * 1024 * 1024
_WATCHED_OVERHEAD_BYTES: Final = 200
_ROTATION_BYTES: Final = 1024 * 1024
# About what a removal takes beside its key.
_REMOVAL_BYTES: Final = 128


@dataclass(slots=True)
class _Known:
    """The fields of `Removals` for a name, without the two current generations."""

    horizon: int
    checkpoint: int
    latest: int = 0


class _Watched:
    """The most recently watched names."""

    def __init__(self) -> None:
        self.names: OrderedDict[bytes, _Known] = OrderedDict()
        self._size_bytes = 0

    def add(self, name: bytes, known: _Known) -> None:
        if name in self.names:
            self.names.move_to_end(name)
            return
        self.names[name] = known
        self._size_bytes += _WATCHED_OVERHEAD_BYTES + len(name)
        while self._size_bytes > WATCHED_BYTES:
            self._size_bytes -= _WATCHED_OVERHEAD_BYTES + len(self.names.popitem(last=False)[0])


class _Generation:
    """The removals since a revision."""

    def __init__(self, start: int) -> None:
        self.start = start
        self.revisions: dict[bytes, int] = {}
        self.size_bytes = 0
        # Sorted only for prefixes.
        self._keys: list[bytes] = []

    def latest_below(self, prefix: bytes) -> int:
        keys, revisions = self._keys, self.revisions
        if len(keys) < len(revisions):
            keys += islice(reversed(revisions), len(revisions) - len(keys))
            keys.sort()
        later = map(keys.__getitem__, range(bisect_left(keys, prefix), len(keys)))
        below = takewhile(lambda key: key.startswith(prefix), later)
        return max(map(revisions.__getitem__, below), default=0)


class RemovalLog:
    """For the loop's thread only. It costs nothing before its first use."""

    def __init__(self, keyspace: Keyspace, history: History) -> None:
        self._table = keyspace.table
        self._history = history
        self._older = self._newer = _Generation(0)
        self._keys, self._prefixes = _Watched(), _Watched()
        # None until the start.
        self._restart_count: int | None = None

    @property
    def time_ms(self) -> int:
        """Up to which time the log has expiries."""
        return self._history.time_ms

    def start(self) -> None:
        """Record removals from now on, if that has not begun yet."""
        history = self._history
        history.seal()
        history.on_chunk, size_bytes = self._note, self._newer.size_bytes
        if self._restart_count != history.restart_count or size_bytes > GENERATION_BYTES:
            self._restart_count = history.restart_count
            self._begin_generation()
            self._older = _Generation(self._newer.start)
            self._keys, self._prefixes = _Watched(), _Watched()
        elif size_bytes > min(GENERATION_BYTES // 2, _ROTATION_BYTES):
            self._keep_watched(self._older)
            self._begin_generation()

    def watch(self, selectors: Iterable[Selector]) -> None:
        """Start, and keep the removals of these keys and prefixes when others are forgotten."""
        self.start()
        for selector in selectors:
            watched = self._prefixes if selector.is_prefix else self._keys
            watched.add(selector.name, self._unwatched())

    def poll(self) -> None:
        """Make room for further removals; called at each tick of the housekeeping."""
        if self._restart_count is not None:
            self.start()

    def of_key(self, key: bytes, now_ms: int) -> Removals:
        """Return the removals of a key that was absent at `now_ms`."""
        self.start()
        known = self._keys.names.get(key) or self._unwatched()
        latest = self._newer.revisions.get(key) or self._older.revisions.get(key, known.latest)
        horizon, checkpoint = known.horizon, known.checkpoint
        revision, expires_at_ms = self._table.stamp(key, 0) or (0, 0)
        if 0 < expires_at_ms <= now_ms:
            latest = max(latest, self._revision_before(expires_at_ms))
        elif revision:
            # It was created after the read, and that change is still to be reported.
            horizon, checkpoint = min(horizon, revision - 1), min(checkpoint, revision - 1)
        clock = self._revision_before(now_ms)
        return Removals(latest, horizon, checkpoint, self._table.revision, clock)

    def of_prefix(self, prefix: bytes, now_ms: int, last_expiry_ms: int) -> Removals:
        """Return the removals below a prefix, given the last expiry of its dead keys, or 0."""
        self.start()
        older, newer = self._older, self._newer
        known = self._prefixes.names.get(prefix) or self._unwatched()
        expiry = self._revision_before(last_expiry_ms) if last_expiry_ms else 0
        latest = max(expiry, known.latest, older.latest_below(prefix), newer.latest_below(prefix))
        clock = self._revision_before(now_ms)
        return Removals(latest, known.horizon, known.checkpoint, self._table.revision, clock)

    def _note(self, chunk: Chunk) -> None:
        if not journal.may_have_removals(chunk.data):
            return
        newer = self._newer
        for (revision, time_ms), records in chunk.updates(chunk.records()):
            for record in records:
                if record.action in {journal.DELETE, journal.EXPIRE}:
                    newer.size_bytes += _REMOVAL_BYTES + len(record.key)
                    if newer.size_bytes > GENERATION_BYTES:
                        return
                    has_expired = record.action == journal.EXPIRE
                    at = self._revision_before(time_ms) if has_expired else revision
                    newer.revisions[record.key] = at

    def _unwatched(self) -> _Known:
        return _Known(self._older.start, self._newer.start)

    def _keep_watched(self, forgotten: _Generation) -> None:
        keys, prefixes, revisions = self._keys.names, self._prefixes.names, forgotten.revisions
        for key in keys.keys() & revisions.keys():
            keys[key].latest = revisions[key]
        if prefixes:
            # The first bytes rule out most prefixes, and usually save the sort.
            head_of = itemgetter(slice(min(map(len, prefixes))))
            heads = set(map(head_of, revisions))
            for prefix, known in prefixes.items():
                if head_of(prefix) in heads:
                    known.latest = max(known.latest, forgotten.latest_below(prefix))

    def _begin_generation(self) -> None:
        start = self._table.revision
        # Nothing can have expired in a keyspace that was never written.
        if start > 1:
            start = max(start, self._revision_before(self._history.time_ms))
        self._older, self._newer = self._newer, _Generation(start)

    def _revision_before(self, time_ms: int) -> int:
        return revision_before(time_ms, self._table.revision_lead_ms)
