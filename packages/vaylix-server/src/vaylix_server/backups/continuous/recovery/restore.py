"""Rebuilds the state from a backup, and makes a data directory of it.

The directory holds one snapshot, like that of a standalone server. So nothing of the old cluster's
members is in it, and nothing that was written after the point.
"""

from __future__ import annotations

from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_server.backups.continuous.catalog import databases_in, is_fork, time_text
from vaylix_server.backups.continuous.files import DamagedFileError
from vaylix_server.backups.continuous.names import is_cluster
from vaylix_server.backups.continuous.recovery.choice import reaching
from vaylix_server.backups.continuous.recovery.fetching import AHEAD_BYTES, concurrently
from vaylix_server.backups.continuous.recovery.periods import missing_changes
from vaylix_server.backups.continuous.suspects import avoid_suspects, find_suspects
from vaylix_server.state.machine import StateMachine
from vaylix_server.state.restore_report import RestoreReport
from vaylix_server.state.sections import StateLoader, StateSnapshot
from vaylix_storage import Keyspace
from vaylix_storage.commands import RestoreCommit
from vaylix_storage.errors import CorruptionError, RestorePointError
from vaylix_storage.internal import revision_advance
from vaylix_storage.logical_backup import BackupHeader
from vaylix_storage.offline.internal import NewHistory, Section, restore_history

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
    from pathlib import Path

    from vaylix_server.backups.continuous.catalog import Database, Route
    from vaylix_server.backups.continuous.files import BackupFiles, PieceHead
    from vaylix_server.backups.continuous.names import FileName
    from vaylix_storage import Batch, KeyProvider
    from vaylix_storage.offline import Progress
    from vaylix_storage.offline.internal import RestoreTarget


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
    # The wall clock of each chain's node at its last piece.
    uploaded_at_ms: list[int]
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


def rebuild(  # noqa: PLR0913 - the point, and the way to it
    files: BackupFiles,
    database: Database,
    *,
    time_ms: int | None,
    chain: str | None,
    wall_ms: Callable[[], int],
    progress: Progress,
    others: Sequence[Database] = (),
    apply: Callable[[StateMachine, Batch], None] | None = None,
    since_ms: int | None = None,
) -> Restored:
    """Return the state at a time, or the newest; raises StorageError rather than return less.

    Revisions also pass those of `others`, which may have served the same applications meanwhile.
    All databases must have their heads. `apply` takes the place of `apply_batch`. With `since_ms`
    it gets every batch from that time on.
    """
    offered = database.only(chain)
    usable = offered.serving(time_ms)
    newest = max((each.last_piece.last_index for each in usable.chains.values()), default=0)
    heads = database.heads
    other_heads = [head for other in others for head in other.heads.values()]
    damage: list[DamagedFileError] = []
    suspects = find_suspects(files, database)
    replay = _replay if apply is None else partial(_replay, apply=apply)
    while (route := usable.route_to(time_ms, newest)) is not None:
        legs = avoid_suspects(route, usable, suspects, time_ms, is_forced=chain is not None)
        if since_ms is not None:
            avoided = () if chain else suspects
            legs = offered.routes_since(since_ms, legs, avoided)
            if legs[0].base.time_ms >= since_ms:
                first_ms = legs[0].base.time_ms + 1
                raise _blaming(damage, missing_changes(offered, since_ms, first_ms, avoided))
        for leg in legs if chain is None else ():
            refuse_fork(database, leg.base.chain, time_ms)
        used = needed_files(offered, *legs)
        try:
            machine = replay(files, used, time_ms, progress)
        except DamagedFileError as error:
            # Without its traceback, which holds the partial state.
            damage.append(error.with_traceback(None))
            error.__cause__ = error.__context__ = None
            usable, offered = usable.without(error.file), offered.without(error.file)
            continue
        _prepare_for_new_history(machine, [*heads.values(), *other_heads], wall_ms())
        reached_ms = max(route.span.last_ms, machine.last_timestamp_ms)
        return Restored(
            machine=machine,
            database=database,
            chain=legs[0].base.chain,
            time_ms=reached_ms if time_ms is None else time_ms,
            uploaded_at_ms=[head.created_at_ms for head in heads.values()],
            used=used,
            damage=damage,
            is_suspect=legs[0].base in suspects,
        )
    refusal, name = _out_of_reach(offered, time_ms, damage), database.name
    databases = {each.name: each for each in (database, *others)}
    if time_ms and not damage and (names := reaching(databases, time_ms, other_than=name)):
        refusal.remedy = (
            f"--database {' or '.join(names)} has that time, and `vaylix backup list` shows its "
            f"origin; in {name}, {refusal.remedy}"
        )
    raise refusal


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
    """Return what the new data directory records about its origin."""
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


def byte_counter(progress: Progress, what: str, total: int) -> Callable[[int], None]:
    """Return a callback that adds to the progress."""
    done = 0

    def add(size: int) -> None:
        nonlocal done
        if done < total:
            done += size
            progress(what, min(done, total), total)

    return add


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
        # Pieces stay compressed until their turn, so the listed size bounds their memory.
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
    apply: Callable[[StateMachine, Batch], None] = apply_batch,
) -> StateMachine:
    """Replay until an entry is too late. A member that lagged may have named too late a time."""
    total = sum(size for file, size in needed.items() if time_ms is None or file.time_ms <= time_ms)
    on_read = byte_counter(progress, "reading the backup", total)
    machine, batches = open_route(files, needed, on_read)
    for batch in batches:
        if time_ms is not None and batch.timestamp_ms > time_ms:
            break
        apply(machine, batch)
    return machine


def refuse_fork(database: Database, chosen: str, time_ms: int | None) -> None:
    """Raise RestorePointError if another chain may hold another history than the chosen one."""
    heads = database.heads
    if chosen not in heads:
        return
    own, own_previous_ms = heads[chosen].origin, heads[chosen].previous_uptime_ms
    for name, head in heads.items():
        if name == chosen or head.origin.node_id != own.node_id:
            continue
        if database.continues(chosen, name) or database.continues(name, chosen):
            continue
        other = database.chains[name]
        # On a single server, a later chain that was begun by then would be the chosen one.
        competes = is_cluster(database.name) and (time_ms is None or other.begun_ms <= time_ms)
        if is_fork(other.last_piece, chosen, own, head.previous_uptime_ms) or (
            competes
            and is_fork(database.chains[chosen].last_piece, name, head.origin, own_previous_ms)
        ):
            raise RestorePointError(
                f"the chains {name} and {chosen} come from copies of one data directory, and may "
                "hold different data",
                remedy="`vaylix backup list` shows their times; name the right one with --chain, "
                "and give a copy its own --backup-url",
            )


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


def _out_of_reach(
    database: Database, time_ms: int | None, damage: list[DamagedFileError]
) -> CorruptionError | RestorePointError:
    spans = database.spans()
    before = [span.last_ms for span in spans if time_ms is None or span.last_ms < time_ms]
    if before:
        remedy = f"the last time that can be reached is --to-time {time_text(before[-1])}"
    elif spans:
        remedy = f"the first time that can be reached is --to-time {time_text(spans[0].first_ms)}"
    else:
        remedy = "no other time can be reached either"
    what = "the newest state" if time_ms is None else time_text(time_ms)
    if damage:
        reason = f"{damage[0].reason}, so {what} cannot be restored"
        return CorruptionError(reason, path=damage[0].path, remedy=remedy)
    if time_ms is None and database.chains:
        return CorruptionError(f"a file is missing, so {what} cannot be restored", remedy=remedy)
    if before and len(before) == len(spans):
        # The last entries can be a millisecond after the end of the last span.
        remedy = f"give no time for the newest state, which can have later writes; {remedy}"
    return RestorePointError(f"the backup does not reach {what}", remedy=remedy)


def _blaming(
    damage: list[DamagedFileError], error: RestorePointError
) -> CorruptionError | RestorePointError:
    if not damage:
        return error
    reason = f"{damage[0].reason}, so {error.reason}"
    return CorruptionError(reason, path=damage[0].path, remedy=error.remedy)
