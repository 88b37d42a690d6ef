"""The continuous backup of a node: uploads a base, then pieces, and now and then a new base.

The log is the queue. Nothing is kept for the backup, so a store that is slow, full or gone delays
no write. Retention only waits briefly for an upload of the entries that it removes. If the log has
lost the next entry, or the store a file, a new chain begins.

One task uploads pieces. A second one uploads later bases and prunes, since both take long. Further
tasks upload the older entries that the backup lacks (`backfill`), and free space (`full_store`).

An idle node uploads empty pieces, which show that the backup is alive and make recent times
restorable. Most of them replace the previous one: they take its serial, and it is then deleted.
"""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from dataclasses import dataclass
from math import ceil
from secrets import token_hex
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_node.internal.system import timeouts
from vaylix_node.internal.system.background import start_task
from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.files import DamagedFileError, Genesis, PieceHead, StoreError
from vaylix_server.backups.continuous.names import FileName, chain_number
from vaylix_server.backups.continuous.suspects import mark_suspects
from vaylix_server.backups.continuous.upload.backfill import Backfiller
from vaylix_server.backups.continuous.upload.full_store import FullStoreWatch
from vaylix_server.backups.continuous.upload.gaps import open_gaps
from vaylix_server.backups.continuous.upload.history import StoredHistory
from vaylix_server.backups.continuous.upload.inheritance import Inheritance
from vaylix_server.backups.continuous.upload.retention import prune, survey
from vaylix_server.backups.continuous.upload.store_calls import StoreCalls, in_daemon_thread
from vaylix_server.telemetry.problems import Problems, task_failure_reporter

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from vaylix_server.backups.continuous.files import BackupFiles
    from vaylix_server.backups.continuous.upload.retention import Survey
    from vaylix_server.backups.continuous.upload.source import Entries, LogPoint, NodeSource
    from vaylix_server.backups.continuous.upload.store_calls import Runner
    from vaylix_server.state.ancestry import Ancestry
    from vaylix_server.state.restore_report import RestoreReport


PIECE_BYTES: Final = 8 * 1024 * 1024
# A restore replays at most so much, or as much as the base has.
BASE_AFTER_BYTES: Final = 1024**3
_BASE_SECONDS: Final = 86_400
_PRUNE_SECONDS: Final = 3600
# The rest of the interval is for the upload.
_PERIOD_SHARE: Final = 0.8
# How often an empty piece is replaced before one stays. If the last piece vanishes under `verify`,
# the one before must be younger than ten minutes, also at the longest interval.
REPLACEMENTS_MAX: Final = 10
_BASE_PROBE_PERIODS: Final = 10
_POLL_SECONDS: Final = 0.2
_RETRY_SECONDS: Final = 5.0
# How long retention waits for an upload. Not Final: a test lowers it.
RETENTION_WAIT_SECONDS = 5.0
_BACKOFF_MAX: Final = 12
_MAINTENANCE_PAUSE_SECONDS_MAX: Final = 600
SILENCE_SECONDS: Final = 20.0
_SEEN_CHAINS_MAX: Final = 16
_OTHER_KEY: Final = (
    "the store also has files of another backup key; give all nodes the same --backup-key-file, "
    "and a new key a new --backup-url; then move away the folders that `vaylix backup list` shows "
    "with another key"
)


class _Piece(NamedTuple):
    file: FileName
    sealed: Sequence[bytes]
    plain_bytes: int
    # When it held all acknowledged writes, by the loop's clock; None if it never did.
    complete_at: float | None
    has_more: bool


@dataclass(slots=True, kw_only=True)
class _Chain:
    """The chain that is being written. Times in seconds are by the loop's clock."""

    genesis: Genesis
    # When the uptime was 0.
    zero_at: float
    base: FileName
    base_bytes: int
    # The newest base that the pieces have passed.
    confirmed_base: FileName | None = None
    last_piece: FileName | None = None
    # A failed upload may have arrived, so it is repeated with the same name and content.
    unsent: _Piece | None = None
    bytes_since_base: int = 0
    probed_at: float = 0.0
    base_probed_at: float = 0.0
    replacements_left: int = 0

    @property
    def next_serial(self) -> int:
        return 1 if self.last_piece is None else self.last_piece.serial + 1

    @property
    def sent_index(self) -> int:
        return (self.last_piece or self.base).last_index

    def replacing(self, file: FileName) -> FileName:
        """Return the name of the next piece, with the serial of the last if it can replace that."""
        last = self.last_piece
        # A base needs a piece of its own serial, which stays.
        if last is None or not self.replacements_left or last.serial <= self.base.serial:
            return file
        same = file._replace(serial=last.serial)
        return same if same.last_index == last.last_index and same > last else file

    def add(self, piece: _Piece) -> FileName | None:
        """Take an uploaded piece; return the one that it has replaced."""
        last, self.last_piece, self.unsent = self.last_piece, piece.file, None
        self.bytes_since_base += piece.plain_bytes
        if piece.file.time_ms >= self.base.time_ms:
            self.confirmed_base = self.base
        if last is not None and last.serial == piece.file.serial:
            self.replacements_left -= 1
            return last
        self.replacements_left = 0 if piece.plain_bytes else REPLACEMENTS_MAX
        return None


class BackupWriter:
    """Writes the backup from `start` to `stop`. Used on the loop's thread only."""

    def __init__(  # noqa: PLR0913 - one for each collaborator
        self,
        source: NodeSource,
        files: BackupFiles,
        problems: Problems,
        *,
        interval_seconds: float,
        window_seconds: float,
        node_name: str | None = None,
        restored: RestoreReport | None = None,
        ancestry: Ancestry | None = None,
        warn: Callable[[str], None] = lambda _text: None,
        run: Runner = in_daemon_thread,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._source = source
        self._files = files
        self._problems = problems
        self._node_name, self._restored, self._ancestry = node_name, restored, ancestry
        self._calls = StoreCalls(problems, run, SILENCE_SECONDS)
        self.interval_seconds = interval_seconds
        self.window_seconds = window_seconds
        self._window_ms = round(1000 * window_seconds)
        self._chain: _Chain | None = None
        self._history = StoredHistory(problems, self._window_ms)
        self._inheritance = Inheritance(files)
        self._watch = FullStoreWatch(source, files, self._calls, warn)
        self._backfiller = Backfiller(
            source,
            files,
            self._calls,
            self._watch,
            warn,
            file_bytes=PIECE_BYTES,
            window_ms=self._window_ms,
        )
        # Of this process. A new chain follows it even if the store has lost it, for it may return.
        self._last_piece: FileName | None = None
        self._prune_at = self._maintain_at = 0.0
        self._complete_at = self._loop.time()
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = asyncio.Event()
        self._is_stopped = False
        # Cleared while retention waits for an upload.
        self._may_remove = asyncio.Event()
        self._may_remove.set()
        self._marked: range | None = None

    def lag_seconds(self) -> int:
        """Return the time since the backup last held all acknowledged writes, or the uptime."""
        return int(self._loop.time() - self._complete_at)

    def oldest_seconds(self) -> int | None:
        """Return the oldest restorable Unix time, as of the last listing; None without any."""
        oldest_ms = self._oldest_ms()
        return None if oldest_ms is None else ceil(oldest_ms / 1000)

    def restorable_times(self) -> tuple[str, str] | None:
        """Return the oldest and the newest time for `--to-time`; there may be gaps between."""
        oldest_ms, piece = self._oldest_ms(), self._chain.last_piece if self._chain else None
        if piece is None and (listed := self._history.last_survey.newest()):
            _, piece = listed
        if oldest_ms is None or piece is None:
            return None
        # The first piece of an idle node can be older than its base.
        return time_text(oldest_ms), time_text(max(oldest_ms, piece.time_ms))

    def _oldest_ms(self) -> int | None:
        oldest_ms, chain = self._history.oldest_ms, self._chain
        if oldest_ms is None and chain is not None and chain.last_piece is not None:
            oldest_ms = chain.base.time_ms
        return oldest_ms

    @property
    def _period(self) -> float:
        return self.interval_seconds * _PERIOD_SHARE

    def start(self) -> None:
        """Begin a chain, as soon as the node is up to date."""
        self._tasks = [
            start_task(self._upload(), task_failure_reporter(self._problems, "backup_upload")),
            start_task(self._maintain(), task_failure_reporter(self._problems, "backup_retention")),
            start_task(self._backfiller.run(), task_failure_reporter(self._problems, "backfill")),
            start_task(self._watch.run(), task_failure_reporter(self._problems, "backup_space")),
        ]

    async def stop(self, timeout_seconds: float) -> bool:
        """Upload what is left, within a time limit; return whether the last writes have arrived."""
        self._stopping.set()
        upload, maintain, *_ = self._tasks
        maintain.cancel()
        with suppress(TimeoutError):
            async with timeouts.timeout(timeout_seconds):
                await asyncio.wait((upload,))
                if self._has_last_writes():
                    self._resume_backfills()
                    await self._backfiller.uploaded_before()
        self._is_stopped = True
        self._may_remove.set()
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        return self._has_last_writes()

    def has_all_entries(self) -> bool:
        """Return whether the node has uploaded all entries that it has applied, also older ones."""
        return self._has_last_writes() and not self._backfiller.needs_log_before()

    def _has_last_writes(self) -> bool:
        chain = self._chain
        if chain is None or chain.last_piece is None:
            return False
        return chain.sent_index >= self._source.position().last_index

    async def upload_before(self, index: int) -> None:
        """Upload the entries that the log is about to lose, unless the store fails or is slow."""
        chain, backfiller = self._chain, self._backfiller
        if chain is None or self._is_stopped or self._calls.is_failing("upload"):
            return
        awaits_backfills = backfiller.needs_log_before(index) and not backfiller.is_failing
        if chain.sent_index + 1 < index or awaits_backfills:
            self._may_remove.clear()
            with suppress(TimeoutError):
                async with timeouts.timeout(RETENTION_WAIT_SECONDS):
                    await self._may_remove.wait()
                    if awaits_backfills:
                        await backfiller.uploaded_before(index)

    # Pieces

    async def _upload(self) -> None:
        pause = usual = min(self._period, _RETRY_SECONDS)
        while True:
            is_last, is_awaited = self._stopping.is_set(), not self._may_remove.is_set()
            begun_at, log_bytes = self._loop.time(), self._source.log_bytes()
            self._backfiller.pause()
            has_worked = await self._calls.attempt("upload", self._catch_up())
            # A store that needs a whole period for the new writes has no bandwidth to spare.
            if has_worked and self._loop.time() - begun_at < max(self._period, _RETRY_SECONDS):
                self._resume_backfills()
            if is_awaited:
                self._may_remove.set()
            if is_last:
                return
            due_at = begun_at + self._period if has_worked else self._loop.time() + pause
            # Each attempt to begin a chain may write a snapshot.
            pause = usual if has_worked or self._chain else min(2 * pause, _BACKOFF_MAX * usual)
            while (left := due_at - self._loop.time()) > 0 and not self._stopping.is_set():
                with suppress(TimeoutError):
                    async with timeouts.timeout(min(left, _POLL_SECONDS)):
                        await self._stopping.wait()
                has_grown = self._source.log_bytes() - log_bytes >= PIECE_BYTES
                is_unmarked = self._source.suspect_entries() != self._marked
                is_needed = self._chain is None or not self._may_remove.is_set()
                if has_worked and (has_grown or is_unmarked or is_needed):
                    break

    async def _catch_up(self) -> None:
        """Upload pieces until one holds all that was applied when it was begun."""
        if (suspect := self._source.suspect_entries()) and suspect != self._marked:
            identity = self._source.identity()
            await self._calls.in_store(lambda: mark_suspects(self._files, identity, suspect))
            self._marked = suspect
        # A node that has diverged keeps its chain, since it may begin no other.
        if not suspect:
            if not self._source.position().is_current:
                self._end_idle_chain()
            elif self._chain is None:
                self._chain = await self._begin_chain()
        if self._chain is None:
            # The other tasks wait for a chain, so no retry would end their failures.
            self._calls.end_failures()
        while (chain := self._chain) is not None:
            is_repeat = chain.unsent is not None
            await self._probe(chain)
            piece = chain.unsent = chain.unsent or await self._next_piece(chain)
            if piece is None:
                return
            await self._put_piece(chain, piece)
            if not (piece.has_more or is_repeat):
                return

    def _resume_backfills(self) -> None:
        if (chain := self._chain) is not None and chain.last_piece is not None:
            self._backfiller.resume(chain.genesis, chain.last_piece.uptime_ms)

    def _end_idle_chain(self) -> None:
        """Give the chain up before other nodes prune it, which would look like a loss."""
        if (chain := self._chain) is not None and chain.last_piece is not None:
            idle_ms = self._uptime_ms(chain) - chain.last_piece.uptime_ms
            if 2 * idle_ms >= self._window_ms and not self._calls.is_failing("upload"):
                self._chain = None

    async def _put_piece(self, chain: _Chain, piece: _Piece) -> None:
        with self._watch.uploading_new_writes():
            await self._calls.in_store(lambda: self._files.put(piece.file, piece.sealed))
        if chain.last_piece is None:
            self._prune_at = self._maintain_at = 0.0
        replaced, self._last_piece = chain.add(piece), piece.file
        self._complete_at = piece.complete_at or self._complete_at
        self._calls.report("upload", None)
        if replaced is not None:
            # A piece that stays does no harm. Retention removes it, and reports if it cannot.
            with suppress(StoreError):
                await self._calls.in_store(lambda: self._files.delete(replaced))

    async def _probe(self, chain: _Chain) -> None:
        """Notice a store that was emptied or unmounted, in which further pieces are of no use."""
        now = self._loop.time()
        if now - chain.probed_at >= self._period / 2:
            await self._require(chain, chain.last_piece or chain.base)
            chain.probed_at = now
        # A deletion that takes a while leaves the pieces that are uploaded meanwhile.
        if chain.last_piece and now - chain.base_probed_at >= _BASE_PROBE_PERIODS * self._period:
            await self._require(chain, chain.base)
            chain.base_probed_at = now

    async def _require(self, chain: _Chain, file: FileName, task: str = "upload") -> None:
        if not await self._calls.in_store(lambda: self._files.exists(file), task):
            self._abandon(chain)
            raise DamagedFileError(file, self._files.key.path(file), "it has disappeared")

    def _abandon(self, chain: _Chain) -> None:
        if self._chain is chain:
            self._chain = None
        if chain.confirmed_base and chain.last_piece:
            self._history.note_broken_chain(chain.confirmed_base, chain.last_piece)

    async def _next_piece(self, chain: _Chain) -> _Piece | None:
        position, now = self._source.position(), self._loop.time()
        index = chain.sent_index
        if index > position.last_index or (
            index == position.last_index and not position.is_current
        ):
            return None
        entries = await self._source.read(index + 1, position.last_index, PIECE_BYTES)
        if entries is None:
            self._chain = None
            return None
        file = chain.base._replace(
            serial=chain.next_serial,
            last_index=entries.last_index,
            time_ms=entries.complete_until(position.time_ms),
            uptime_ms=self._uptime_ms(chain),
            is_base=False,
        )
        file = chain.replacing(file)
        chain.genesis = self._inheritance.added_to(
            chain.genesis, file.time_ms if entries.groups else 0
        )
        sealed = await self._seal(chain, file, entries, position)
        complete_at = now if position.is_current and not entries.has_more else None
        return _Piece(file, sealed, entries.size_bytes, complete_at, entries.has_more)

    async def _seal(
        self, chain: _Chain, file: FileName, entries: Entries, position: LogPoint
    ) -> Sequence[bytes]:
        next_ms = 0 if self._stopping.is_set() else round(2000 * self._period)
        previous_ms = chain.last_piece.uptime_ms if chain.last_piece else 0
        head = PieceHead(
            chain.genesis, position.wall_ms, position.source_revision, next_ms, previous_ms
        )
        return await self._calls.run(lambda: self._files.seal_piece(file, head, entries.groups))

    # Bases and retention

    async def _begin_chain(self) -> _Chain:
        node_id, _ = self._source.identity()
        database = self._source.database(self._files.key)
        found = self._note(await self._calls.in_store(lambda: survey(self._files, database)))
        chains = found.chains
        ends = [chain.last for chain in chains.values()]
        ends += [self._last_piece] if self._last_piece else []
        number = 1 + max((chain_number(file.chain) for file in ends), default=0)
        uptime_ms = max((file.uptime_ms for file in ends), default=0)
        zero_at = self._loop.time() - uptime_ms / 1000
        name = f"{number:06}-{token_hex(8)}"
        base, size = await self._put_base(
            FileName(database, name, 1, 0, 0, uptime_ms, is_base=True), "upload"
        )
        latest = sorted(chains, key=lambda name: chains[name].modified_ms)[-_SEEN_CHAINS_MAX:]
        seen = {name: piece.serial if (piece := chains[name].last_piece) else 0 for name in latest}
        genesis = Genesis(
            node_id,
            base.last_index,
            seen,
            node_name=self._node_name,
            seen_uptime_ms=uptime_ms,
            has_keys=self._source.position().has_keys,
            ancestry=self._ancestry,
        ).after(self._restored)
        self._backfiller.fill(open_gaps(found, base))
        return _Chain(genesis=genesis, zero_at=zero_at, base=base, base_bytes=size)

    async def _put_base(self, draft: FileName, task: str) -> tuple[FileName, int]:
        """Upload a new snapshot; return its name, which has its index and time, and its size."""
        # Read before the snapshot, so that no later entry precedes the time of the base.
        begun_ms = self._source.position().time_ms
        meta, snapshot = await self._source.snapshot(is_first=draft.serial == 1)
        if self._source.suspect_entries():
            snapshot.close()
            raise InterruptedError("a node whose data have diverged uploads no snapshot")
        file = draft._replace(last_index=meta.index, time_ms=max(meta.timestamp_ms, begun_ms))

        def chunks() -> Iterator[bytes]:
            for chunk in self._files.seal_base(file, snapshot):
                if self._is_stopped:
                    raise InterruptedError("the server has stopped")
                self._calls.base_chunks += 1
                yield chunk

        def put() -> None:
            with closing(snapshot):
                self._files.put(file, chunks())

        with self._watch.uploading_new_writes():
            await self._calls.in_store(put, task)
        return file, snapshot.size_bytes

    async def _maintain(self) -> None:
        pause = usual = min(_RETRY_SECONDS, self.window_seconds / 4)
        while True:
            await asyncio.sleep(usual)
            # Pruning relies on the node's own newest base.
            if self._source.suspect_entries():
                # No further listing of the store would end these failures.
                self._calls.report("maintenance", None)
                self._calls.report("key", None)
                return
            chain = self._chain if self._chain and self._chain.last_piece else None
            if self._loop.time() < self._maintain_at or not (
                chain or self._calls.is_failing("upload")
            ):
                continue
            if await self._calls.attempt("maintenance", self._renew_and_prune(chain)):
                pause = usual
            else:
                # Each attempt may write a snapshot.
                pause = min(2 * pause, _MAINTENANCE_PAUSE_SECONDS_MAX, self.window_seconds)
                self._maintain_at = self._loop.time() + pause

    async def _renew_and_prune(self, chain: _Chain | None) -> None:
        # Pruning comes first, since it may free the space for a base. Its failure holds none up.
        try:
            if self._loop.time() >= self._prune_at:
                await (self._prune(chain) if chain else self._prune_without_chain())
                self._prune_at = self._loop.time() + min(_PRUNE_SECONDS, self.window_seconds / 4)
        finally:
            if chain and chain is self._chain and not self._stopping.is_set():
                await self._renew_base(chain)

    async def _renew_base(self, chain: _Chain) -> None:
        uptime_ms, sent_bytes = self._uptime_ms(chain), chain.bytes_since_base
        is_old = uptime_ms - chain.base.uptime_ms >= 1000 * min(_BASE_SECONDS, self.window_seconds)
        is_due = is_old or sent_bytes >= max(BASE_AFTER_BYTES, chain.base_bytes)
        # While pieces fail, bases would only fill the store.
        if is_due and chain.unsent is None and chain.next_serial > chain.base.serial:
            draft = chain.base._replace(serial=chain.next_serial, uptime_ms=uptime_ms)
            # No later probe would find that it is gone.
            await self._require(chain, chain.base, "maintenance")
            chain.base, chain.base_bytes = await self._put_base(draft, "maintenance")
            chain.bytes_since_base -= sent_bytes

    async def _prune(self, chain: _Chain) -> None:
        base, last_piece = chain.base, chain.last_piece
        assert last_piece is not None
        found, stalled_ms = await self._survey(base.database, self._uptime_ms(chain))
        try:
            await self._remove_old(found, base, last_piece, stalled_ms)
        except DamagedFileError:
            self._abandon(chain)
            raise

    async def _prune_without_chain(self) -> None:
        """Make room in a store that may be too full for a chain to begin."""
        earlier = self._history.last_survey
        if (newest := earlier.newest()) is not None:
            base, last_piece = newest
            uptime_ms = last_piece.uptime_ms + self._history.stalled_ms(self._loop.time())
            found, stalled_ms = await self._survey(base.database, uptime_ms)
            # Otherwise another node can upload, and prunes.
            if found.newest() == newest:
                await self._remove_old(found, base, last_piece, stalled_ms)

    async def _survey(self, database: str, uptime_ms: int) -> tuple[Survey, int]:
        """Return a survey for the window before an uptime, and for how long no file has arrived."""
        begun_at, old_until_ms = self._loop.time(), uptime_ms - self._window_ms
        found = self._note(
            await self._calls.run(lambda: survey(self._files, database, old_until_ms))
        )
        for name, chain in found.chains.items():
            if self._history.stalled_ms(begun_at, name) >= self._window_ms:
                chain.last_old = chain.last
        return found, self._history.stalled_ms(begun_at)

    async def _remove_old(
        self, found: Survey, base: FileName, last_piece: FileName, stalled_ms: int
    ) -> None:
        files, window_ms = self._files, self._window_ms

        def remove() -> None:
            self._inheritance.read(found)
            prune(files, found, base, last_piece, window_ms, stalled_ms)

        await self._calls.run(remove)
        self._history.oldest_ms = self._history.last_survey.oldest_ms()

    def _uptime_ms(self, chain: _Chain) -> int:
        return round(1000 * (self._loop.time() - chain.zero_at))

    def _note(self, found: Survey) -> Survey:
        self._history.note_survey(found, self._loop.time(), self._source.position())
        self._calls.report("key", _OTHER_KEY if found.has_other_key else None)
        return found
