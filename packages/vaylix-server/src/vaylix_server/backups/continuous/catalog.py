"""What a listing offers to a restore, and which files lead to a point. Reads no file."""

from __future__ import annotations

from collections import defaultdict
from datetime import UTC, datetime, timedelta
from itertools import count, takewhile
from typing import TYPE_CHECKING, NamedTuple

from vaylix_server.backups.continuous.names import chain_number, database_of, is_cluster
from vaylix_storage.errors import KeyringError, RestorePointError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from vaylix_server.backups.continuous.files import Origin
    from vaylix_server.backups.continuous.names import BackupKey, FileName
    from vaylix_server.interfaces import StoredFile


EPOCH = datetime.fromtimestamp(0, UTC)


class Span(NamedTuple):
    """Times that can be restored, both ends included."""

    first_ms: int
    last_ms: int


class Route(NamedTuple):
    """A base, and the pieces that follow it without a gap."""

    base: FileName
    pieces: list[FileName]

    @property
    def span(self) -> Span:
        """The times that it reaches; none if the first is after the last."""
        return Span(self.base.time_ms, self.pieces[-1].time_ms)


class Chain:
    """The files of one chain."""

    def __init__(self) -> None:
        self.bases: list[FileName] = []
        self.pieces: dict[int, FileName] = {}

    @property
    def last_piece(self) -> FileName:
        """The piece with the highest serial."""
        return self.pieces[max(self.pieces)]

    @property
    def begun_ms(self) -> int:
        """The time of its first base; that of its first piece if it has lost all bases."""
        return min(file.time_ms for file in self.bases or self.pieces.values())

    def routes(self) -> Iterator[Route]:
        """Yield a route for each base that the pieces have caught up with."""
        for base in self.bases:
            serials = takewhile(self.pieces.__contains__, count(base.serial))
            pieces = [self.pieces[serial] for serial in serials]
            if pieces and pieces[-1].last_index >= base.last_index:
                yield Route(base, pieces)

    def orphans(self) -> set[int]:
        """Return the pieces before the first base: it is lost, or retention is removing them."""
        first = min((base.serial for base in self.bases), default=max(self.pieces) + 1)
        return {serial for serial in self.pieces if serial < first}

    def missing_serials(self) -> set[int]:
        """Return the pieces that are missing between the first base and the last piece."""
        first = min((base.serial for base in self.bases), default=max(self.pieces))
        return set(range(first, max(self.pieces))) - self.pieces.keys()


class Database:
    """The files of one folder. A chain counts once it has a piece."""

    def __init__(self, name: str, sizes: Mapping[FileName, int]) -> None:
        self.name = name
        self.sizes = sizes
        chains: defaultdict[str, Chain] = defaultdict(Chain)
        for file in sizes:
            if file.is_base:
                chains[file.chain].bases.append(file)
            else:
                chains[file.chain].pieces[file.serial] = file
        order = sorted(chains, key=lambda name: (chain_number(name), name))
        self.chains = {name: chains[name] for name in order if chains[name].pieces}

    @property
    def version(self) -> str:
        """The name, and a number that changes with each upload."""
        return f"{self.name}@{max((file.uptime_ms for file in self.sizes), default=0)}"

    def without(self, file: FileName) -> Database:
        """Return the same without a file."""
        return Database(
            self.name, {each: size for each, size in self.sizes.items() if each != file}
        )

    def only(self, chain: str) -> Database:
        """Return the same with one chain."""
        sizes = {file: size for file, size in self.sizes.items() if file.chain == chain}
        return Database(self.name, sizes)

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
        """Return the best route to a time, or else to the newest entry; None if there is none."""
        routes = [
            route
            for chain in self.chains.values()
            for route in chain.routes()
            if (
                route.pieces[-1].last_index >= newest_index
                if time_ms is None
                else route.span.first_ms <= time_ms <= route.span.last_ms
            )
        ]
        return max(routes, key=_merit, default=None)


def _merit(route: Route) -> tuple[int, int, int]:
    """Prefer the chain that reaches furthest, then the least to replay."""
    return route.pieces[-1].last_index, route.base.last_index, route.base.time_ms


def databases_in(listing: Iterable[StoredFile], key: BackupKey) -> dict[str, Database]:
    """Return the databases of a store by name. Those of another key have no files."""
    sizes: dict[str, dict[FileName, int]] = {}
    for stored in listing:
        file, folder = key.parse(stored.name), database_of(stored.name)
        if file is not None:
            sizes.setdefault(file.database, {})[file] = stored.size_bytes
        elif folder is not None and not key.opens(folder):
            sizes.setdefault(folder, {})
    if not sizes:
        raise RestorePointError("there is no backup at this URL", remedy="check --backup-url")
    if not any(sizes.values()):
        raise _wrong_key()
    return {name: Database(name, sizes[name]) for name in sorted(sizes)}


def choose(databases: Mapping[str, Database], name: str | None) -> Database:
    """Return the named database, or the only one. An empty replacement must not win as newest."""
    if name is not None and name not in databases:
        raise RestorePointError(
            f"this URL has no database {name}", remedy=f"name one of {', '.join(databases)}"
        )
    names = list(databases) if name is None else [name]
    if len(names) != 1:
        raise RestorePointError(
            f"this URL has the databases {', '.join(databases)}",
            remedy="`vaylix backup list` shows their times; name one of them with --database, or "
            "delete the folders that are no longer needed",
        )
    if not databases[names[0]].sizes:
        raise _wrong_key()
    return databases[names[0]]


def is_fork(earlier: FileName, later: str, origin: Origin) -> bool:
    """Return whether two chains of one data directory cannot be one history.

    `earlier` is the last piece of one, `later` the name of the other, which has this origin.
    """
    if earlier.chain not in origin.seen and chain_number(earlier.chain) != chain_number(later):
        return False
    unseen = earlier.serial - origin.seen.get(earlier.chain, 0)
    went_back = earlier.last_index > origin.first_index
    # One upload of a killed process can arrive after the next start.
    return unseen > 1 or (went_back and (unseen > 0 or is_cluster(earlier.database)))


def time_text(time_ms: int) -> str:
    """Return a time as `--to-time` takes it."""
    moment = EPOCH + timedelta(milliseconds=time_ms)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _wrong_key() -> KeyringError:
    return KeyringError(
        "the backup was written with another key",
        remedy="pass the --backup-key-file that its servers had",
    )
