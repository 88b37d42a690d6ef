"""What a listing offers to a restore, and which files lead to a point. Reads no file."""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections import defaultdict
from copy import copy
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_server.backups.continuous.names import FileName, chain_number, database_of, is_cluster
from vaylix_storage.errors import RestorePointError

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping

    from vaylix_server.backups.continuous.files import Genesis, PieceHead
    from vaylix_server.backups.continuous.names import BackupKey
    from vaylix_server.interfaces import StoredFile


# A listed piece: serial, index, time, uptime and size. A week can have millions, and as objects
# they would take six times the memory. Records sort by serial.
_RECORD: Final = struct.Struct(">5Q")


class Span(NamedTuple):
    """Times that can be restored, both ends included."""

    first_ms: int
    last_ms: int


class Route(NamedTuple):
    """A base, and the last of the pieces that follow it without a gap, or a later backfill."""

    base: FileName
    last: FileName

    @property
    def span(self) -> Span:
        """The times that it reaches; none if the first is after the last."""
        return Span(self.base.time_ms, self.last.time_ms)


class Chain:
    """The files of one chain, with their sizes."""

    def __init__(self, database: str, name: str) -> None:
        self._folder = database, name
        self.bases: dict[FileName, int] = {}
        self.backfills: dict[FileName, int] = {}
        # The backfills of later chains that follow the last piece of this one.
        self.continuation: dict[FileName, int] = {}
        self._records: list[bytes] = []

    def add(self, file: FileName, size_bytes: int) -> None:
        """Take a listed file; `sort` must follow the last."""
        if file.is_base:
            self.bases[file] = size_bytes
        elif file.is_backfill:
            self.backfills[file] = size_bytes
        else:
            self._records.append(_RECORD.pack(*file[2:6], size_bytes))

    def sort(self) -> None:
        """Order the pieces. Of several with one serial, the newest stays."""
        self._records.sort()
        pairs = pairwise([*self._records, b""])
        self._records = [record for record, following in pairs if record[:8] != following[:8]]

    def without(self, file: FileName) -> Chain:
        """Return the same without a file."""
        other = copy(self)
        other.bases, other.backfills, other.continuation = (
            {each: size for each, size in files.items() if each != file}
            for files in (self.bases, self.backfills, self.continuation)
        )
        if (file.database, file.chain) == self._folder and not (file.is_base or file.is_backfill):
            first, end = self._position(file.serial), self._position(file.serial + 1)
            other._records = self._records[:first] + self._records[end:]  # noqa: SLF001
        return other

    def __contains__(self, file: FileName) -> bool:
        pieces = dict(self.pieces(file.serial, file.serial))
        return file in self.bases or file in self.backfills or file in pieces

    @property
    def piece_count(self) -> int:
        """The number of its pieces."""
        return len(self._records)

    def pieces(self, first: int = 0, last: int = 2**64) -> Iterator[tuple[FileName, int]]:
        """Yield name and size of the pieces between two serials, both included."""
        return map(self._piece, range(self._position(first), self._position(last + 1)))

    def pieces_from_last(self) -> Iterator[tuple[FileName, int]]:
        """Yield name and size of all pieces, the newest first."""
        return map(self._piece, reversed(range(self.piece_count)))

    def files(self) -> Iterator[tuple[FileName, int]]:
        """Yield name and size of bases, backfills and pieces."""
        yield from self.bases.items()
        yield from self.backfills.items()
        yield from self.pieces()

    def files_after_base(self, route: Route) -> Iterator[tuple[FileName, int]]:
        """Yield name and size of the pieces and backfills of one of its routes."""
        last = self._last_before_gap(route.base.serial) if route.last.is_backfill else route.last
        assert last is not None
        yield from self.pieces(route.base.serial, last.serial)
        if route.last.is_backfill:
            sizes = self.continuation
            yield from ((file, sizes[file]) for file in backfills_after(last, sizes))

    @property
    def last_piece(self) -> FileName:
        """The piece with the highest serial."""
        return self._piece(-1)[0]

    @property
    def begun_ms(self) -> int:
        """The time of its first base; that of its first piece if it has lost all bases."""
        return min(file.time_ms for file in self.bases or [self._piece(0)[0]])

    def routes(self, *, with_backfills: bool = True) -> Iterator[Route]:
        """Yield a route for each base that the pieces have caught up with."""
        for base in self.bases:
            if (last := self._last_before_gap(base.serial)) and last.last_index >= base.last_index:
                backfills = backfills_after(last, self.continuation) if with_backfills else []
                yield Route(base, backfills[-1] if backfills else last)

    def orphans(self) -> set[int]:
        """Return the pieces before the first base: it is lost, or retention is removing them."""
        first = min((base.serial for base in self.bases), default=self.last_piece.serial + 1)
        return set(map(_serial, self._records[: self._position(first)]))

    def missing_serials(self) -> set[int]:
        """Return the pieces that are missing between the first base and the last piece."""
        first = min((base.serial for base in self.bases), default=self.last_piece.serial)
        serials = [first - 1, *map(_serial, self._records[self._position(first) :])]
        return {serial for low, high in pairwise(serials) for serial in range(low + 1, high)}

    def _position(self, serial: int) -> int:
        return bisect_left(self._records, serial, key=_serial)

    def _piece(self, position: int) -> tuple[FileName, int]:
        serial, index, time_ms, uptime_ms, size = _RECORD.unpack(self._records[position])
        return FileName(*self._folder, serial, index, time_ms, uptime_ms, is_base=False), size

    def _last_before_gap(self, serial: int) -> FileName | None:
        records, start = self._records, self._position(serial)
        # The key counts the missing pieces up to a position.
        end = bisect_left(
            range(len(records)), 1, start, key=lambda at: _serial(records[at]) - serial - at + start
        )
        return self._piece(end - 1)[0] if end > start else None


def backfills_after(last: FileName, backfills: Iterable[FileName]) -> list[FileName]:
    """Return those that follow a piece without a gap. Those of several nodes may overlap."""
    found = []
    for file in sorted(backfills, key=_reach):
        if file.serial <= last.last_index + 1 and _reach(file) > _reach(last):
            found.append(file)
            last = file
    return found


def _reach(file: FileName) -> tuple[int, int]:
    return file.last_index, file.time_ms


def _serial(record: bytes) -> int:
    return int.from_bytes(record[:8])


@dataclass(frozen=True, slots=True)
class Database:
    """The chains of one folder, in the order in which they began. A chain counts with a piece."""

    name: str
    chains: dict[str, Chain]
    # The name, and a number that changes with each upload.
    version: str
    # The newest and the oldest base or piece, by the store's clock.
    modified_ms: int
    first_modified_ms: int = 0
    # The head of the last readable piece of each chain; see `with_heads`.
    heads: Mapping[str, PieceHead] = field(default_factory=dict)
    # All bases of the listing, also those of chains without a piece.
    listed_bases: tuple[FileName, ...] = ()

    @property
    def last_index(self) -> int:
        """The highest entry of any chain."""
        return max((chain.last_piece.last_index for chain in self.chains.values()), default=0)

    @property
    def end_ms(self) -> int:
        """The time up to which the newest state has all entries."""
        chains = self.serving(None).chains.values()
        return max((chain.last_piece.time_ms for chain in chains), default=0)

    def files(self) -> Iterator[tuple[FileName, int]]:
        """Yield name and size of all files."""
        for chain in self.chains.values():
            yield from chain.files()

    def without(self, file: FileName) -> Database:
        """Return the same without a file."""
        left = {name: chain.without(file) for name, chain in self.chains.items()}
        return replace(self, chains={name: each for name, each in left.items() if each.piece_count})

    def only(self, chain: str | None) -> Database:
        """Return the same with one chain, if one is named; raises RestorePointError."""
        if chain is None:
            return self
        if chain not in self.chains:
            raise RestorePointError(
                f"{self.name} has no chain {chain}", remedy="`vaylix backup list` shows the chains"
            )
        heads = {name: head for name, head in self.heads.items() if name == chain}
        return replace(self, chains={chain: self.chains[chain]}, heads=heads)

    def with_heads(self, heads: Mapping[str, PieceHead]) -> Database:
        """Return the same with heads, and with each chain before those that continue it.

        Numbers begin again in an empty store, so files that arrive late can have higher ones.
        In the right order, the chains also get their `continuation`.
        """
        known = replace(self, heads=heads)
        order: list[str] = []
        for name in self.chains:
            position = len(order)
            for at in reversed(range(len(order))):
                if name not in heads or order[at] in heads[name].genesis.seen:
                    break
                if known.continues(order[at], name):
                    position = at
            order.insert(position, name)
        chains = {name: copy(self.chains[name]) for name in order}
        _attach_backfills([*chains.values()], is_one_history=is_cluster(self.name))
        return replace(known, chains=chains)

    def continues(self, later: str, earlier: str) -> bool:
        """Return whether a chain began after the end of another, by both entries and time."""
        end, chain = self.chains[earlier].last_piece, self.chains[later]
        head = self.heads.get(later)
        index = chain.last_piece.last_index if head is None else head.genesis.first_index
        return end.last_index <= index and end.time_ms <= chain.begun_ms

    def serving(self, time_ms: int | None) -> Database:
        """Return the chains that may serve a time, or the newest state.

        All chains of a cluster hold one history. A single server can go back, by a start from a
        copy, so only the last chain that was begun by then is right.
        """
        begun = [
            name
            for name, chain in self.chains.items()
            if time_ms is None or chain.begun_ms <= time_ms
        ]
        return self if is_cluster(self.name) or not begun else self.only(begun[-1])

    def spans(self) -> list[Span]:
        """Return the times that `serving` and `route_to` reach, in order."""
        found: list[Span] = []
        superseded_ms: int | None = None
        for chain in reversed(self.chains.values()):
            for first_ms, last_ms in (route.span for route in chain.routes()):
                end_ms = last_ms if superseded_ms is None else min(last_ms, superseded_ms - 1)
                if first_ms <= end_ms:
                    found.append(Span(first_ms, end_ms))
            if not is_cluster(self.name):
                superseded_ms = min(chain.begun_ms, superseded_ms or chain.begun_ms)
        merged: list[Span] = []
        for span in sorted(found):
            if merged and span.first_ms <= merged[-1].last_ms + 1:
                merged[-1] = Span(merged[-1].first_ms, max(merged[-1].last_ms, span.last_ms))
            else:
                merged.append(span)
        return merged

    def route_to(self, time_ms: int | None, newest_index: int) -> Route | None:
        """Return the best route to a time, or else to the newest entry; None if there is none.

        The newest entries can be a millisecond after their span, so that time is accepted, too.
        """

        def arrives(route: Route) -> bool:
            is_newest = route.last.last_index >= newest_index
            if time_ms is None:
                return is_newest
            return route.span.first_ms <= time_ms <= route.span.last_ms + is_newest

        chains, with_backfills = self.chains.values(), time_ms is not None
        routes = (each for chain in chains for each in chain.routes(with_backfills=with_backfills))
        return max(filter(arrives, routes), key=_merit, default=None)

    def routes_since(
        self, since_ms: int, legs: list[Route], suspects: Container[FileName]
    ) -> list[Route]:
        """Put routes before `legs` that lead there without a gap, from a base before `since_ms`.

        If there is no such base, they begin with the earliest one. That is never a suspect.
        """
        routes = [route for chain in self.chains.values() for route in chain.routes()]
        previous = {later: self.chains[name].last_piece for name, later in pairwise(self.chains)}
        if is_cluster(self.name):
            routes.sort(key=lambda route: (route.base.last_index, route.base.time_ms))
        else:
            order = {name: position for position, name in enumerate(self.chains)}
            routes.sort(key=lambda route: (order[route.base.chain], route.base))
        longer, bases = legs, [route.base for route in routes]
        for route in reversed(routes[: bases.index(legs[0].base)]):
            if legs[0].base.time_ms < since_ms:
                break
            base, last = longer[0].base, route.last
            if is_cluster(self.name) or base.chain in {route.base.chain, last.chain}:
                leads_there = last.last_index >= base.last_index
            else:
                # A single server can go back at a start, so the next chain must begin at this end.
                leads_there = (
                    last == previous.get(base.chain) and last.last_index == base.last_index
                )
            if leads_there:
                longer = [route, *longer]
                legs = legs if route.base in suspects else longer
        return legs


def _attach_backfills(chains: list[Chain], *, is_one_history: bool) -> None:
    """Give each chain the backfills that begin at its end, unless it went on beside them."""
    ends = [(chain, chain.last_piece) for chain in chains]
    for position, later in enumerate(chains):
        if not later.backfills:
            continue
        first, last = min(later.backfills), max(later.backfills)
        for chain, end in ends if is_one_history else ends[:position][-1:]:
            is_within = first.serial - 1 <= end.last_index <= last.last_index
            if is_within and end.time_ms <= last.time_ms and chain is not later:
                chain.continuation = chain.continuation | later.backfills


def _merit(route: Route) -> tuple[int, int, int]:
    """Prefer the chain that reaches furthest, then the least to replay."""
    return route.last.last_index, route.base.last_index, route.base.time_ms


def databases_in(listing: Iterable[StoredFile], key: BackupKey) -> dict[str, Database]:
    """Return the databases of a store by name. Those of another key have no chains."""
    folders: defaultdict[str, dict[str, Chain]] = defaultdict(dict)
    uptime_ms: defaultdict[str, int] = defaultdict(int)
    modified_ms: defaultdict[str, int] = defaultdict(int)
    first_ms: defaultdict[str, int] = defaultdict(int)
    for stored in listing:
        if (file := key.parse(stored.name)) is not None:
            name = file.database
            if file.chain not in folders[name]:
                folders[name][file.chain] = Chain(name, file.chain)
            folders[name][file.chain].add(file, stored.size_bytes)
            if file.is_backfill:
                # It arrives after the last piece, by which the choice of a database dates uploads.
                continue
            uptime_ms[name] = max(uptime_ms[name], file.uptime_ms)
            modified_ms[name] = max(modified_ms[name], stored.modified_ms)
            first_ms[name] = min(first_ms.get(name, stored.modified_ms), stored.modified_ms)
        elif (folder := database_of(stored.name)) is not None and not key.opens(folder):
            folders[folder] = {}
    return {
        name: Database(
            name,
            _sorted(folders[name]),
            f"{name}@{uptime_ms[name]}",
            modified_ms[name],
            first_ms[name],
            listed_bases=tuple(base for chain in folders[name].values() for base in chain.bases),
        )
        for name in sorted(folders)
    }


def _sorted(chains: Mapping[str, Chain]) -> dict[str, Chain]:
    for chain in chains.values():
        chain.sort()
    order = sorted(chains, key=lambda name: (chain_number(name), name))
    return {name: chains[name] for name in order if chains[name].piece_count}


def fork_of(database: Database, chosen: str, time_ms: int | None) -> str | None:
    """Return a chain that may hold another history up to a time than the chosen one."""
    heads = database.heads
    if chosen not in heads:
        return None
    own, own_previous_ms = heads[chosen].genesis, heads[chosen].previous_uptime_ms
    for name, head in heads.items():
        if name == chosen or head.genesis.node_id != own.node_id:
            continue
        if database.continues(chosen, name) or database.continues(name, chosen):
            continue
        other = database.chains[name]
        # On a single server, a later chain that was begun by then would be the chosen one.
        competes = is_cluster(database.name) and (time_ms is None or other.begun_ms <= time_ms)
        if is_fork(other.last_piece, chosen, own, head.previous_uptime_ms) or (
            competes
            and is_fork(database.chains[chosen].last_piece, name, head.genesis, own_previous_ms)
        ):
            return name
    return None


def is_fork(earlier: FileName, later: str, genesis: Genesis, previous_uptime_ms: int = 0) -> bool:
    """Return whether two chains of one data directory cannot be one history.

    `earlier` is the last piece of one, `later` the name of the other, which has this genesis.
    `previous_uptime_ms` is from the head of that piece.
    """
    if earlier.chain not in genesis.seen and chain_number(earlier.chain) != chain_number(later):
        return False
    unseen = earlier.serial - genesis.seen.get(earlier.chain, 0)
    if (seen_ms := genesis.seen_uptime_ms) is not None:
        # Pieces that replace each other share a serial.
        unseen = max(unseen, (earlier.uptime_ms > seen_ms) + (previous_uptime_ms > seen_ms))
    went_back = earlier.last_index > genesis.first_index
    # One upload of a killed process can arrive after the next start.
    return unseen > 1 or (went_back and (unseen > 0 or is_cluster(earlier.database)))
