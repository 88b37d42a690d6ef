"""Rebuilds the state from a backup, and makes a data directory of it.

The directory holds one snapshot, like that of a standalone server. So nothing of the old cluster's
members is in it, and nothing that was written after the point.
"""

from __future__ import annotations

from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import groupby, islice
from operator import itemgetter
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.catalog import databases_in
from vaylix_server.backups.continuous.files import DamagedFileError
from vaylix_server.backups.continuous.recovery.choice import choose
from vaylix_server.backups.continuous.recovery.fetching import AHEAD_BYTES, concurrently
from vaylix_server.backups.continuous.recovery.planning import Planner
from vaylix_server.backups.continuous.recovery.request import ALTERNATIVES_MAX, UnmetError
from vaylix_server.backups.continuous.suspects import find_suspects
from vaylix_server.state.machine import StateMachine
from vaylix_server.state.restore_report import RestoreReport
from vaylix_server.state.sections import StateLoader, StateSnapshot
from vaylix_storage import Keyspace
from vaylix_storage.commands import RestoreCommit
from vaylix_storage.internal import revision_advance
from vaylix_storage.logical_backup import BackupHeader
from vaylix_storage.offline.internal import NewHistory, Section, restore_history
from vaylix_storage.offline.progress import progress_counter

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
    from pathlib import Path

    from vaylix_server.backups.continuous.catalog import Database, Route
    from vaylix_server.backups.continuous.files import BackupFiles, PieceHead
    from vaylix_server.backups.continuous.names import FileName
    from vaylix_server.backups.continuous.recovery.planning import Plan
    from vaylix_server.backups.continuous.recovery.request import Request
    from vaylix_storage import Batch, KeyProvider
    from vaylix_storage.offline.internal import RestoreTarget
    from vaylix_storage.offline.progress import Progress


# What entries let expire or clear must not pile up during the replay.
_RECLAIMED_PER_BATCH: Final = 500
# For how long a source whose clock is ahead may have given out revisions after its last piece.
_LOST_MS: Final = 600_000


@dataclass(slots=True, kw_only=True)
class Restored:
    """A state from a backup, where it comes from, and the damage that was circumvented."""

    machine: StateMachine
    database: Database
    chain: str
    time_ms: int
    used: Mapping[FileName, int]
    damage: list[DamagedFileError] = field(default_factory=list)
    is_suspect: bool = False


def read_databases(files: BackupFiles) -> dict[str, Database]:
    """Return the databases of a store by name, with their heads."""
    listed = databases_in(files.list(), files.key)
    return {name: read_heads(files, database) for name, database in listed.items()}


def read_heads(files: BackupFiles, database: Database) -> Database:
    """Return a database with the head of the last readable piece of each chain."""

    def last_head(last: FileName, _size: int) -> PieceHead | None:
        for piece, size in database.chains[last.chain].pieces_from_last():
            with suppress(DamagedFileError):
                head = files.head(piece, size)
                # An idle node replaces its last piece. The listed name still dates that upload.
                at_ms = head.created_at_ms + last.uptime_ms - piece.uptime_ms
                return msgspec.structs.replace(head, created_at_ms=at_ms)
        return None

    ends = (next(chain.pieces_from_last()) for chain in database.chains.values())
    heads = {file.chain: head.result() for file, _, head in concurrently(last_head, ends)}
    return database.with_heads({name: head for name, head in heads.items() if head is not None})


def rebuild(
    files: BackupFiles,
    databases: Mapping[str, Database],
    request: Request,
    *,
    wall_ms: Callable[[], int],
    progress: Progress,
    wait: Callable[[Database, int], tuple[Database, bool]] = lambda database, _: (database, False),
    apply: Callable[[StateMachine, Batch], None] | None = None,
) -> Restored:
    """Return the requested state and never less; raises StorageError and UnmetError.

    `databases` are all of the URL, with their heads. `wait` is like `await_upload`. `apply` takes
    the place of `apply_batch`; with `since_ms`, it gets every batch from that time on.
    """
    suspects: dict[str, set[FileName]] = {}

    def suspects_of(database: Database) -> set[FileName]:
        if database.name not in suspects:
            suspects[database.name] = find_suspects(files, database)
        return suspects[database.name]

    planner, reached_ms = Planner(databases, suspects_of, wall_ms()), 0
    try:
        database = choose(databases, request)
        if (awaited_ms := planner.awaited_ms(request, database)) is not None:
            database, has_come = wait(database, awaited_ms)
            planner.note_wait(database, has_come=has_come)
            # The chain that is read has all entries, but its node may have uploaded earlier.
            reached_ms = awaited_ms if has_come else 0
        plan, used, machine = _replay_a_plan(
            files, planner, request, progress, apply or apply_batch
        )
    except UnmetError as unmet:
        unmet.alternatives = [
            other
            for _, group in groupby(unmet.alternatives, lambda each: each.in_use)
            for other in islice(planner.working(group, {request}), ALTERNATIVES_MAX)
        ]
        raise
    # Any other database may have served the same applications meanwhile.
    heads = [head for each in planner.databases.values() for head in each.heads.values()]
    _prepare_for_new_history(machine, heads, wall_ms())
    reached_ms = max(reached_ms, plan.legs[-1].span.last_ms, machine.last_timestamp_ms)
    return Restored(
        machine=machine,
        database=database,
        chain=plan.legs[0].base.chain,
        time_ms=reached_ms if request.time_ms is None else request.time_ms,
        used=used,
        damage=planner.damage,
        is_suspect=plan.is_suspect,
    )


def _replay_a_plan(
    files: BackupFiles,
    planner: Planner,
    request: Request,
    progress: Progress,
    apply: Callable[[StateMachine, Batch], None],
) -> tuple[Plan, dict[FileName, int], StateMachine]:
    """Try one plan after the other, until one has no damaged file or none is left."""
    while True:
        plan = planner.plan(request)
        used = needed_files(plan.offered, *plan.legs)
        try:
            return plan, used, _replay(files, used, request.time_ms, progress, apply)
        except DamagedFileError as error:
            # Without its traceback, which holds the partial state.
            planner.damage.append(error.with_traceback(None))
            error.__cause__ = error.__context__ = None


def install(
    restored: Restored,
    target: RestoreTarget,
    provider: Callable[[Path], KeyProvider],
    *,
    now_ms: int,
    force: bool,
    progress: Progress,
) -> Path | None:
    """Build the data directory; return where an old one is kept. Raises StorageError."""
    with new_history(restored, now_ms, progress) as history:
        report = report_of(restored)
        return restore_history(target, history, report, provider, now_ms=now_ms, force=force)


def report_of(restored: Restored) -> RestoreReport:
    """Return what the new data directory records about its parent."""
    return RestoreReport(
        backup_version=restored.database.version,
        chain=restored.chain,
        sequence=restored.machine.last_applied,
        time=time_text(restored.time_ms),
    )


@contextmanager
def new_history(restored: Restored, now_ms: int, progress: Progress) -> Iterator[NewHistory]:
    """Yield the state as a snapshot, whose chunks are encoded only when they are taken."""
    machine = restored.machine
    with closing(StateSnapshot(machine, created_at_ms=now_ms)) as state:

        def chunks() -> Iterator[tuple[str, bytes, int]]:
            done, total = 0, machine.keyspace.table.entry_count + 1
            while (chunk := state.next_chunk()) is not None:
                yield chunk
                progress(
                    "writing the data directory", min(done := done + chunk[2], total - 1), total
                )
            progress("writing the data directory", total, total)

        sections = (
            Section(name, (chunk[1:] for chunk in group))
            for name, group in groupby(chunks(), key=itemgetter(0))
        )
        yield NewHistory(state.meta, sections)


def needed_files(database: Database, *routes: Route) -> dict[FileName, int]:
    """Return the first base of these routes and their pieces that add entries, with sizes."""
    first = routes[0].base
    needed, index = {first: database.chains[first.chain].bases[first]}, first.last_index
    for route in routes:
        for piece, size in database.chains[route.base.chain].files_after_base(route):
            if piece.last_index > index:
                needed[piece], index = size, piece.last_index
    return needed


def open_route(
    files: BackupFiles, needed: Mapping[FileName, int], on_read: Callable[[int], None]
) -> tuple[StateMachine, Iterator[Batch]]:
    """Return the state of the base of `needed_files`, and the batches of its pieces."""
    machine, listed = StateMachine(Keyspace()), iter(needed.items())
    with files.open(*next(listed), on_read) as reader:
        loader = StateLoader(machine, reader.meta)
        for section, plain in reader.chunks():
            loader.add(section, plain)
        loader.finish()
    return machine, read_batches(files, listed, on_read)


def read_batches(
    files: BackupFiles,
    pieces: Iterable[tuple[FileName, int]],
    on_read: Callable[[int], None] = lambda _size: None,
) -> Generator[Batch]:
    """Yield the batches of pieces, which are given with their sizes."""

    def prefetch(piece: FileName, size: int) -> list[bytes] | None:
        # Pieces stay compressed until they are next, so the listed size bounds their memory.
        return list(files.download(piece)) if size <= AHEAD_BYTES else None

    for piece, size, content in concurrently(prefetch, pieces):
        whole = list(files.batches(piece, size, content.result()))
        on_read(size)
        yield from whole


def apply_batch(machine: StateMachine, batch: Batch) -> None:
    """Replay a batch, unless the base had it."""
    if batch.last_index > machine.last_applied:
        machine.replay(batch)
        reclaim_after(machine, batch)


def reclaim_after(machine: StateMachine, batch: Batch) -> None:
    """Free some of the keys that are dead after a batch."""
    machine.keyspace.expire_step(batch.timestamp_ms, _RECLAIMED_PER_BATCH)


def _replay(
    files: BackupFiles,
    needed: Mapping[FileName, int],
    time_ms: int | None,
    progress: Progress,
    apply: Callable[[StateMachine, Batch], None],
) -> StateMachine:
    """Replay until an entry is too late. A member that lagged may have named too late a time."""
    total = sum(size for file, size in needed.items() if time_ms is None or file.time_ms <= time_ms)
    on_read = progress_counter(progress, "reading the backup", total)
    machine, batches = open_route(files, needed, on_read)
    for batch in batches:
        if time_ms is not None and batch.timestamp_ms > time_ms:
            break
        apply(machine, batch)
    return machine


def _prepare_for_new_history(
    machine: StateMachine, heads: Iterable[PieceHead], wall_ms: int
) -> None:
    """Drop what belongs to the old servers, and keep revisions above all that they gave out."""
    keyspace, last_ms = machine.keyspace, machine.last_timestamp_ms
    machine.last_term, machine.access.cluster_secret = 0, b""
    if (unfinished := keyspace.restore) is not None:
        # A commit with a wrong count aborts it.
        abort = RestoreCommit(unfinished.restore_id, unfinished.chunk_count + 1)
        keyspace.apply([abort], last_ms, want_results=False)
    for head in heads:
        # Of a source whose clock is ahead, the time since its last piece is not known.
        lost_ms = _LOST_MS if head.created_at_ms > wall_ms else 0
        header = BackupHeader(
            created_at_ms=head.created_at_ms + lost_ms,
            source_sequence=0,
            source_revision=head.source_revision or msgspec.UNSET,
        )
        source_wall_ms = max(wall_ms, header.created_at_ms + lost_ms)
        advance = revision_advance(
            header, keyspace, now_ms=max(wall_ms, last_ms), wall_ms=source_wall_ms
        )
        if advance is not None:
            # Not through the machine, where cluster maintenance would refuse it.
            keyspace.apply([advance], last_ms, want_results=False)
