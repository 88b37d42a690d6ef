"""What a node remembers of recent batches, to tell a follower or a client what became of a write.

All of it is a cache: no snapshot holds it, and no entry's effect depends on it. The rules:

1. The leader logs a forwarded run with its stream, and a run of a client that recovers outcomes
   with its origin. An origin is one connection.
2. A write is judged only when it cannot be logged any more. A stream ends with its term. An origin
   ends with an entry that closes it; no leader logs a run of that origin behind that entry.
3. The cache covers a write if it has lost no batch since the write was sent. A write that is
   covered and absent was not applied, so it can be sent again.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import TYPE_CHECKING, Final, TypeAlias

from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_server.state.keyspace_payload import decode_sources
from vaylix_storage import Result, reply_bytes
from vaylix_storage.encoded import decode_results

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from vaylix_server.state.keyspace_payload import Source


# What a command that was applied gives: a result, or the refusal of one that changed nothing.
Outcome: TypeAlias = Result | ErrorReply

CACHE_BYTES_MAX: Final = 32 * 1024 * 1024
_MEMORY_SHARE: Final = 32
CACHE_SECONDS: Final = 60.0
# Not Final: tests lower it.
CLOSED_ORIGINS_MAX = 16_384
# Large results of a batch are left out if all take more than this part of the cache.
_BATCH_SHARE: Final = 8
# About what the objects of a batch, and a decoded result, take beside their bytes.
_BATCH_BYTES: Final = 200
_RESULT_BYTES: Final = 64
TOO_LARGE: Final = ErrorCode.ACK_TIMEOUT.reply(
    "the request was executed, but its result was too large to be kept; do not repeat it"
)


def cache_bytes(memory_limit_bytes: int | None) -> int:
    """Return the size of the cache under a memory limit."""
    if memory_limit_bytes is None:
        return CACHE_BYTES_MAX
    return min(CACHE_BYTES_MAX, memory_limit_bytes // _MEMORY_SHARE)


class ClosedOrigins:
    """The origins that the log has closed behind the entry `index`, as far as they fit."""

    def __init__(self, index: int) -> None:
        # Closes up to this entry may be missing.
        self._forgotten_index = index
        self._indexes: OrderedDict[bytes, int] = OrderedDict()

    def add(self, origin: bytes, index: int) -> None:
        """Record that the batch from this index on closes an origin, if it is committed."""
        self._indexes[origin] = max(index, self._indexes.get(origin, 0))
        if len(self._indexes) > CLOSED_ORIGINS_MAX:
            self.forget_until(self._indexes.popitem(last=False)[1])

    def forget_until(self, index: int) -> None:
        """Record that closes up to this entry may be missing."""
        self._forgotten_index = max(self._forgotten_index, index)

    def is_open(self, origin: bytes, open_index: int) -> bool:
        """Return whether an origin that was open at that entry is certainly still open."""
        return open_index >= self._forgotten_index and origin not in self._indexes


class OutcomeCache:
    """Sources and results of recent batches, still encoded. Times are seconds of `now`.

    `index` is the last entry that was applied without this cache.
    """

    def __init__(self, now: Callable[[], float], index: int, bytes_max: int) -> None:
        self.now = now
        self.closed = ClosedOrigins(index)
        self.size_bytes = 0
        self._bytes_max = bytes_max
        # When each was applied, its sources, its results, and its size.
        self._batches: deque[tuple[float, bytes, bytes | Sequence[Outcome], int]] = deque()
        self._lost_at = now()

    def add(self, sources: bytes, results: bytes | Sequence[Outcome]) -> None:
        """Remember a batch with the results of all its commands, or of all that have a source."""
        result_bytes = len(results) if isinstance(results, bytes) else sum(map(_size_of, results))
        if result_bytes * _BATCH_SHARE > self._bytes_max:
            results = decoded(results)
            each_max = max(2 * _RESULT_BYTES, self._bytes_max // _BATCH_SHARE // len(results))
            results = [each if _size_of(each) <= each_max else TOO_LARGE for each in results]
            result_bytes = sum(map(_size_of, results))
        size = _BATCH_BYTES + len(sources) + result_bytes
        self._batches.append((self.now(), sources, results, size))
        self.size_bytes += size
        while self.size_bytes > self._bytes_max:
            self._evict()

    def expire(self) -> None:
        """Evict the batches that are too old."""
        oldest = self.now() - CACHE_SECONDS
        while self._batches and self._batches[0][0] < oldest:
            self._evict()

    def note_loss(self) -> None:
        """Record that any batch until now may be missing."""
        self._lost_at = self.now()

    def covers(self, sent_at: float) -> bool:
        """Return whether a write that was sent then is in the cache, if it was applied."""
        return sent_at > self._lost_at

    def find(
        self, sent_at: float, *, origin: bytes = b"", stream: int = 0
    ) -> Iterator[tuple[Source, Sequence[Outcome]]]:
        """Yield the runs of an origin or a stream since that time, newest batch first."""
        # MessagePack holds both as they are, so most batches need no decoding.
        mark = origin or stream.to_bytes(8, "big").lstrip(b"\0")
        for applied_at, encoded, kept, _ in reversed(self._batches):
            if applied_at < sent_at:
                return
            if mark not in encoded:
                continue
            sources, position = decode_sources(encoded), 0
            results = decoded(kept)
            has_all = len(results) > sum(source.count for source in sources)
            for source in sources:
                first = source.first if has_all else position
                position += source.count
                if source.origin == origin if origin else source.stream == stream:
                    yield source, results[first : first + source.count]

    def _evict(self) -> None:
        applied_at, _, _, size = self._batches.popleft()
        self.size_bytes -= size
        self._lost_at = max(self._lost_at, applied_at)


def decoded(results: bytes | Sequence[Outcome]) -> Sequence[Outcome]:
    """Return results as objects, also those of the native path."""
    return decode_results(results) if isinstance(results, bytes) else results


def _size_of(outcome: Outcome) -> int:
    return _RESULT_BYTES + (0 if isinstance(outcome, ErrorReply) else reply_bytes(outcome))
