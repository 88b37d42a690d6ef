"""What a node remembers of recent batches, to tell a follower or a client what became of a write.

All of it is a cache: no snapshot holds it, and no entry's effect depends on it. The rules:

1. The leader logs a forwarded run with its stream, and a run of a client that recovers outcomes
   with its origin. An origin is one connection. Its request ids ascend, also in the log.
2. A write is judged only when it cannot be logged any more. A stream ends with its term. An origin
   ends with an entry that closes it; no leader logs a run of that origin behind that entry.
3. The cache covers a write if it has every batch that can hold the write. A write that is covered
   and absent was not applied, so it can be sent again.
4. Positions in the log decide that, since a clock can lag. A write lies behind each entry that was
   applied before the write was sent, and behind the earlier requests of its origin.

An eviction leaves the last request id of each origin, so it hides only the writes that it removes.
A restart or a snapshot leaves nothing: the log is *unknown* up to there.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_server.state.keyspace_payload import ID_BYTES, decode_sources
from vaylix_storage import Result, reply_bytes
from vaylix_storage.encoded import decode_results

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from vaylix_server.state.keyspace_payload import Source
    from vaylix_storage import Batch


# What a command that was applied gives: a result, or the refusal of one that changed nothing.
Outcome: TypeAlias = Result | ErrorReply
AppliedRun: TypeAlias = "tuple[Source, Sequence[Outcome]]"

CACHE_BYTES_MAX: Final = 32 * 1024 * 1024
_MEMORY_SHARE: Final = 32
CACHE_SECONDS: Final = 60.0
# Not Final: tests lower these.
CLOSED_ORIGINS_MAX = 16_384
EVICTED_ORIGINS_MAX = 16_384
# Large results of a batch are left out at once if all take more than this part of the cache.
_BATCH_SHARE: Final = 8
# A full cache drops large results before any batch, while they take more than this part of it.
_LARGE_SHARE: Final = 4
# About what the objects of a batch, and a decoded result, take beside their bytes.
_BATCH_BYTES: Final = 240
_RESULT_BYTES: Final = 64
_SMALL_RESULT_BYTES: Final = 2 * _RESULT_BYTES
# A search pauses after so many batches, which take a few milliseconds.
_SEARCH_BATCHES: Final = 1024
TOO_LARGE: Final = ErrorCode.ACK_TIMEOUT.reply(
    "the request was executed, but its result was too large to be kept; do not repeat it"
)


def cache_bytes(memory_limit_bytes: int | None) -> int:
    """Return the default size of the cache under a memory limit."""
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


@dataclass(slots=True, eq=False)
class Question:
    """Asks for the requests of a closed origin from `first_id` on. `search` fills in the answer.

    They lie behind the entry `index`.
    """

    origin: bytes
    first_id: bytes
    index: int = 0
    is_covered: bool = False
    # Newest first. A run may begin with earlier requests.
    runs: list[AppliedRun] = field(default_factory=list)


@dataclass(slots=True)
class _CachedBatch:
    last_index: int
    applied_at: float
    sources: bytes
    results: bytes | Sequence[Outcome]
    result_bytes: int

    @property
    def size_bytes(self) -> int:
        return _BATCH_BYTES + len(self.sources) + self.result_bytes

    def runs(self, sources: list[Source], wanted: Callable[[Source], bool]) -> Iterator[AppliedRun]:
        results, position = decoded(self.results), 0
        has_all = len(results) > sum(source.count for source in sources)
        for source in sources:
            first = source.first if has_all else position
            position += source.count
            if wanted(source):
                yield source, results[first : first + source.count]

    def drop_results_above(self, each_max: int) -> None:
        results = decoded(self.results)
        kept = [each if _size_of(each) <= each_max else TOO_LARGE for each in results]
        # Objects take more memory than small results that are still encoded.
        if (size := sum(map(_size_of, kept))) < self.result_bytes:
            self.results, self.result_bytes = kept, size


class _Evicted(NamedTuple):
    """The newest run of an origin that is not cached any more."""

    last_id: bytes
    last_index: int


class OutcomeCache:
    """Sources and results of recent batches, still encoded. Times are seconds of `now`.

    `index` is the last entry that was applied without this cache.
    """

    def __init__(self, now: Callable[[], float], index: int, bytes_max: int) -> None:
        self.now = now
        self.closed = ClosedOrigins(index)
        self.size_bytes = 0
        self._bytes_max = bytes_max
        self._batches: deque[_CachedBatch] = deque()
        # Those of them with large results, and the size of these results.
        self._large: deque[_CachedBatch] = deque()
        self._large_bytes = 0
        # Oldest first.
        self._evicted: OrderedDict[bytes, _Evicted] = OrderedDict()
        # Every batch behind this entry is cached.
        self._lost_index = index
        # Runs up to this entry may be missing from `_evicted`, too.
        self._unknown_index = index

    def add(self, batch: Batch, sources: bytes, results: bytes | Sequence[Outcome]) -> None:
        """Remember a batch with the results of all its commands, or of all that have a source."""
        size = len(results) if isinstance(results, bytes) else sum(map(_size_of, results))
        cached = _CachedBatch(
            batch.first_index + batch.count - 1, self.now(), sources, results, size
        )
        if size * _BATCH_SHARE > self._bytes_max:
            each_max = self._bytes_max // _BATCH_SHARE // batch.count
            cached.drop_results_above(max(_SMALL_RESULT_BYTES, each_max))
        if cached.result_bytes > batch.count * _SMALL_RESULT_BYTES:
            self._large.append(cached)
            self._large_bytes += cached.result_bytes
        self._batches.append(cached)
        self.size_bytes += cached.size_bytes
        while self.size_bytes > self._bytes_max:
            if self._large_bytes * _LARGE_SHARE > self._bytes_max:
                self._drop_large_results()
            else:
                self._evict()

    def expire(self) -> None:
        """Evict the batches that are too old."""
        oldest = self.now() - CACHE_SECONDS
        while self._batches and self._batches[0].applied_at < oldest:
            self._evict()

    def note_loss(self, index: int) -> None:
        """Record that any run up to this entry may be missing."""
        self._batches.clear()
        self._large.clear()
        self._evicted.clear()
        self.size_bytes = self._large_bytes = 0
        self._lost_index = self._unknown_index = index

    def covers(self, index: int) -> bool:
        """Return whether every run behind this entry is cached."""
        return index >= self._lost_index

    def find(self, stream: int, index: int) -> Iterator[AppliedRun]:
        """Yield the runs of a stream behind this entry, newest batch first."""
        # MessagePack holds the number as it is, so most batches need no decoding.
        mark = stream.to_bytes(8, "big").lstrip(b"\0")
        for cached in reversed(self._batches):
            if cached.last_index <= index:
                return
            if mark in cached.sources:
                sources = decode_sources(cached.sources)
                yield from cached.runs(sources, lambda source: source.stream == stream)

    def search(self, questions: Iterable[Question]) -> Iterator[None]:
        """Answer all questions in one pass. The cache may change while the iterator pauses."""
        pending: dict[bytes, list[Question]] = {}
        oldest_index = inf
        for question in questions:
            question.is_covered = self._has_lost_none_of(question)
            pending.setdefault(question.origin, []).append(question)
            oldest_index = min(oldest_index, question.index)
        for count, cached in enumerate(reversed(list(self._batches)), 1):
            if not pending or cached.last_index <= oldest_index:
                return
            sources = decode_sources(cached.sources)
            if any(source.origin in pending for source in sources):
                runs = list(cached.runs(sources, lambda source: source.origin in pending))
                for run in reversed(runs):
                    _offer(run, pending)
            if count % _SEARCH_BATCHES == 0:
                yield

    def _has_lost_none_of(self, question: Question) -> bool:
        evicted = self._evicted.get(question.origin)
        if evicted is not None:
            return evicted.last_id < question.first_id
        return question.index >= self._unknown_index

    def _drop_large_results(self) -> None:
        cached = self._large.popleft()
        self._large_bytes -= cached.result_bytes
        self.size_bytes -= cached.size_bytes
        cached.drop_results_above(_SMALL_RESULT_BYTES)
        self.size_bytes += cached.size_bytes

    def _evict(self) -> None:
        cached, evicted = self._batches.popleft(), self._evicted
        if self._large and self._large[0] is cached:
            self._large_bytes -= self._large.popleft().result_bytes
        self.size_bytes -= cached.size_bytes
        self._lost_index = cached.last_index
        for source in decode_sources(cached.sources):
            if source.origin:
                last_id = source.request_ids[-ID_BYTES:]
                evicted[source.origin] = _Evicted(last_id, cached.last_index)
                evicted.move_to_end(source.origin)
        while len(evicted) > EVICTED_ORIGINS_MAX:
            self._unknown_index = evicted.popitem(last=False)[1].last_index


def _offer(run: AppliedRun, pending: dict[bytes, list[Question]]) -> None:
    """Give a run to the questions about its origin, and end those that it completes."""
    origin, ids = run[0].origin, run[0].request_ids
    questions = pending.pop(origin, [])
    for question in questions:
        if ids[-ID_BYTES:] >= question.first_id:
            question.runs.append(run)
        if ids[:ID_BYTES] <= question.first_id:
            question.is_covered = True
        else:
            pending.setdefault(origin, []).append(question)


def decoded(results: bytes | Sequence[Outcome]) -> Sequence[Outcome]:
    """Return results as objects, also those of the native path."""
    return decode_results(results) if isinstance(results, bytes) else results


def _size_of(outcome: Outcome) -> int:
    return _RESULT_BYTES + (0 if isinstance(outcome, ErrorReply) else reply_bytes(outcome))
