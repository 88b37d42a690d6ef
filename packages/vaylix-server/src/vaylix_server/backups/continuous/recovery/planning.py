"""Which files meet a request, or else which requests give all that exists. Reads no clock.

All of this follows from the listing, so a command fails before it has downloaded any data.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.catalog import fork_of
from vaylix_server.backups.continuous.recovery.choice import choose
from vaylix_server.backups.continuous.recovery.periods import parts_before, parts_of_predecessors
from vaylix_server.backups.continuous.recovery.predecessors import predecessor_at
from vaylix_server.backups.continuous.recovery.request import UnmetError
from vaylix_server.backups.continuous.recovery.shortfalls import (
    later_base,
    newest_shortfall,
    wait_ms,
)
from vaylix_server.backups.continuous.suspects import avoid_suspects, last_sound_ms
from vaylix_storage.errors import CorruptionError, RestorePointError

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator, Mapping

    from vaylix_server.backups.continuous.catalog import Database, Route
    from vaylix_server.backups.continuous.files import DamagedFileError
    from vaylix_server.backups.continuous.names import FileName
    from vaylix_server.backups.continuous.recovery.request import Request


_PUT_BACK: Final = "put the file back from a copy of the store"


class Plan(NamedTuple):
    """The routes to replay, and their database without its other chains and damaged files."""

    offered: Database
    legs: list[Route]
    is_suspect: bool


class Planner:
    """The databases of a URL with their heads, and what one command has learned about them."""

    def __init__(
        self,
        databases: Mapping[str, Database],
        suspects_of: Callable[[Database], Container[FileName]],
        now_ms: int,
    ) -> None:
        self.databases, self._suspects_of, self._now_ms = dict(databases), suspects_of, now_ms
        self.damage: list[DamagedFileError] = []
        # By database: whether the upload has come for which the command has waited.
        self._has_come: dict[str, bool] = {}

    def awaited_ms(self, request: Request, database: Database) -> int | None:
        """Return the time that a request needs, if only an announced upload will reach it."""
        offered, time_ms = database.only(request.chain), request.time_ms
        if database.name in self._has_come or not (within_ms := wait_ms(offered, self._now_ms)):
            return None
        if time_ms is None:
            is_short = request.is_strict and later_base(offered.serving(None), request.chain)
            return self._now_ms if is_short or request.since_ms is not None else None
        return time_ms if offered.end_ms < time_ms < self._now_ms + within_ms else None

    def note_wait(self, database: Database, *, has_come: bool) -> None:
        """Take the listing at the end of a wait."""
        self.databases[database.name], self._has_come[database.name] = database, has_come

    def plan(self, request: Request) -> Plan:
        """Return the way to meet a request; raises UnmetError.

        If the request has yet to wait for an upload, the plan ends at the newest state.
        """
        database = choose(self.databases, request)
        offered, is_pending = database.only(request.chain), self.awaited_ms(request, database)
        time_ms, since_ms = None if is_pending else request.time_ms, request.since_ms
        until_ms = request.time_ms or max(offered.end_ms + 1, self._now_ms)
        if since_ms is not None and since_ms > until_ms:
            reason = f"{time_text(since_ms)} is after the end of the period, {time_text(until_ms)}"
            raise UnmetError(RestorePointError(reason, remedy="choose an earlier --deleted-since"))
        usable, newest = offered.serving(time_ms), offered.serving(None).last_index
        for error in self.damage:
            usable, offered = usable.without(error.file), offered.without(error.file)
        if (route := usable.route_to(time_ms, newest)) is None:
            raise self._out_of_reach(request, offered, newest)
        if request.is_strict and request.time_ms is None and not is_pending:
            self._require_last_writes(request, database, route)
        suspects = self._suspects_of(database)
        avoided = () if request.chain and not request.is_strict else suspects
        if (legs := avoid_suspects(route, usable, avoided, time_ms)) is None:
            raise _diverged(request, route, last_sound_ms(route, usable, suspects))
        if since_ms is not None:
            legs = offered.routes_since(since_ms, legs, avoided)
            if legs[0].base.time_ms >= since_ms:
                raise self._missing_changes(request, offered, legs[0].base.time_ms + 1, avoided)
        for leg in legs if request.chain is None else ():
            refuse_fork(database, leg.base.chain, request)
        return Plan(offered, legs, legs[0].base in suspects)

    def working(self, requests: Iterable[Request], seen: set[Request]) -> Iterator[Request]:
        """Yield the requests that have a plan, and in place of each other its own alternatives."""
        for request in requests:
            if request not in seen:
                seen.add(request)
                try:
                    self.plan(request)
                except UnmetError as unmet:
                    yield from self.working(unmet.alternatives, seen)
                else:
                    yield request

    def _require_last_writes(self, request: Request, database: Database, route: Route) -> None:
        if request.since_ms is None:
            reason = newest_shortfall(database, request.chain, self._now_ms)
        elif self._has_come.get(database.name):
            reason = None
        else:
            end = time_text(database.only(request.chain).end_ms)
            reason = f"later deletions are missing: the backup ends at {end}, and no upload came"
        if reason is not None:
            remedy = "if a node is left, let it upload (see its HEALTH), and repeat the command"
            alternatives = request.ending_at(route.last.time_ms + 1)
            raise UnmetError(RestorePointError(reason, remedy=remedy), alternatives)

    def _out_of_reach(self, request: Request, offered: Database, newest: int) -> UnmetError:
        spans, time_ms = offered.spans(), request.time_ms
        ends = [span.last_ms for span in spans]
        if (route := offered.serving(None).route_to(None, newest)) is not None:
            ends.append(route.last.time_ms + 1)
        if before := [end for end in ends if time_ms is None or end < time_ms]:
            nearest = request.ending_at(before[-1])
        elif time_ms and (earlier := predecessor_at(self.databases, offered.name, time_ms)):
            nearest = [replace(request, database=earlier, chain=None)]
        else:
            nearest = [replace(request, time_ms=span.first_ms) for span in spans[:1]]
        what = "the newest state" if time_ms is None else time_text(time_ms)
        if (blamed := self._damage_in(offered, f"{what} cannot be restored")) is not None:
            return UnmetError(blamed, nearest)
        if time_ms is None and offered.chains:
            reason = f"a file is missing, so {what} cannot be restored"
            return UnmetError(CorruptionError(reason, remedy=_PUT_BACK), nearest)
        remedy = "`vaylix backup list` shows the times that it has"
        error = RestorePointError(f"{offered.name} does not reach {what}", remedy=remedy)
        return UnmetError(error, nearest)

    def _missing_changes(
        self, request: Request, offered: Database, first_ms: int, suspects: Container[FileName]
    ) -> UnmetError:
        assert request.since_ms is not None
        reason = (
            f"{offered.name} lacks a part of the changes from {time_text(request.since_ms)} to "
            f"{time_text(first_ms)}"
        )
        remedy = "export the parts that exist, and import them in order, with --on-conflict skip"
        error = self._damage_in(offered, reason) or RestorePointError(reason, remedy=remedy)
        parts = chain(
            [replace(request, since_ms=first_ms)],
            parts_before(request, offered, first_ms, suspects),
            parts_of_predecessors(request, self.databases, offered.name, self._suspects_of),
        )
        return UnmetError(error, parts)

    def _damage_in(self, database: Database, effect: str) -> CorruptionError | None:
        for error in self.damage:
            if error.file.database == database.name:
                reason = f"{error.reason}, so {effect}"
                return CorruptionError(reason, path=error.path, remedy=_PUT_BACK)
        return None


def refuse_fork(database: Database, chosen: str, request: Request) -> None:
    """Raise UnmetError if another chain may hold another history than the chosen one."""
    if (other := fork_of(database, chosen, request.time_ms)) is not None:
        error = RestorePointError(
            f"the chains {other} and {chosen} come from copies of one data directory, and may "
            "hold different data",
            remedy="`vaylix backup list` shows their times; name the right one with --chain, "
            "and give a copy its own --backup-url",
        )
        raise UnmetError(error, (replace(request, chain=name) for name in (other, chosen)))


def _diverged(request: Request, route: Route, sound_ms: int | None) -> UnmetError:
    error = RestorePointError(
        "this point needs a snapshot of a node whose data differed from those of its cluster",
        remedy="take another chain or an earlier time, or accept data that may be wrong with "
        "--chain and --no-strict",
    )
    if request.chain is not None:
        sound = [replace(request, chain=None)]
    else:
        sound = [] if sound_ms is None else request.ending_at(sound_ms)
    return UnmetError(error, [*sound, replace(request, chain=route.base.chain, is_strict=False)])
