"""Which database of a URL the commands take. Reads no file and no clock.

A database *outlives* another if it has uploaded after the other stopped or missed an upload, by the
clocks of both the nodes and the store. It then *supersedes* the other:

1. if it is the older one, as production is beside a copy that ran for a while;
2. if it was restored or grown from earlier data, and has taken writes since the other ended;
3. if it was restored from all entries of the other.

If the other was in use beside it for over an hour, it must also outlive the other by that long.
Unless the other is empty, the two must be related: the winner is an ancestor of the other, or is
younger and shares an ancestor with it, or both were restored from the same last upload.

A copy *conflicts* with a related database that took writes after the copy's first upload. Nothing
in the store shows which of the two the applications used, so a restore takes neither. A copy that
has never been written, such as a trial that was left running, conflicts with any related database
whose writes it lacks.

So the loss of production does not make an empty replacement, a forgotten copy or a staging server
the default.
"""

from __future__ import annotations

from functools import reduce
from itertools import combinations, takewhile
from typing import TYPE_CHECKING, Final, TypeAlias

import msgspec

from vaylix_server.backups.continuous.files import Origin
from vaylix_storage.errors import RestorePointError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from vaylix_server.backups.continuous.catalog import Chain, Database


# Names the databases that a command may take without `--database`.
Selector: TypeAlias = "Callable[[Mapping[str, Database]], list[str]]"
# The resolution of the timestamps of S3.
_STORE_TICK_MS: Final = 1000
# A look at a copy, or the move of applications to it, takes at most this long.
_BRIEF_OVERLAP_MS: Final = 3_600_000
# A new server logs its state machine version and its administrator.
_FIRST_ENTRIES: Final = 2


class Lifetime:
    """When a database with heads began, was written and ended. Times are Unix time in ms."""

    def __init__(self, database: Database) -> None:
        self.database, heads, chains = database, database.heads, database.chains
        origins = [head.origin for head in heads.values()]
        self.directories = {
            each for origin in origins for each in (origin.node_id, *origin.directories)
        }
        self.nodes = sorted({origin.node_name or origin.node_id for origin in origins})
        # In a cluster, only the restored node knows of the restore.
        self.origin = reduce(Origin.inheriting, reversed(origins))
        self.source = (self.origin.restored_from or "").partition("@")[0]
        self.uploaded_ms = max(head.created_at_ms for head in heads.values())
        self.due_ms = max(head.created_at_ms + head.next_within_ms for head in heads.values())
        # How far the clock of its nodes is ahead of the store's.
        self.ahead_ms = self.uploaded_ms - database.modified_ms
        self.is_stopped = self.due_ms == self.uploaded_ms
        # Retention removes the first files, but the uptime goes on.
        self.begun_ms = min(
            min(chains[name].begun_ms, head.created_at_ms - chains[name].last_piece.uptime_ms)
            for name, head in heads.items()
        )
        # `begun_ms` is too late by the downtime between pruned files.
        first_upload_ms = min(self.begun_ms, self.origin.begun_ms or self.begun_ms)
        if self.origin.ancestry is not None:
            # `cluster recover --standalone` may return to a folder from before the cluster.
            self.begun_ms = max(self.begun_ms, self.origin.ancestry.made_ms)
            first_upload_ms = max(first_upload_ms, self.origin.ancestry.made_ms)
        self.first_upload_ms = first_upload_ms
        self.last_index = max(chain.last_piece.last_index for chain in chains.values())
        # The first piece that has the last entry; 0 if no chain has added an entry.
        self.written_ms = max(
            max(head.origin.written_ms, _written_ms(chains[name], head.origin.first_index))
            for name, head in heads.items()
        )
        # Unlike `written_ms`, this also dates entries that only the base of a new chain has.
        self.last_entry_ms = min(
            _last_entry_ms(chain)
            for chain in chains.values()
            if chain.last_piece.last_index == self.last_index
        )
        has_data = self.last_index > _FIRST_ENTRIES or any(origin.has_keys for origin in origins)
        self.is_empty = not (has_data or self.source or self.written_ms)
        # Itself, and the databases that its data come from; `lifetimes` adds the indirect ones.
        self.ancestry = {database.name, self.source} - {""}

    def find_source(self, lives: Collection[Lifetime]) -> None:
        """Count as restored from the nearest of these that `Ancestry` names, if there is one."""
        if (ancestry := self.origin.ancestry) is None:
            return
        earlier = [life for life in lives if life.first_upload_ms < ancestry.made_ms]
        for name, index in ancestry.sources.items():
            found = [life for life in earlier if name in {life.database.name, *life.directories}]
            if source := max(found, key=lambda life: life.uploaded_ms, default=None):
                self.source, self.is_empty = source.database.name, False
                self.ancestry.add(self.source)
                # Only a source that had ended by then was restored from its last upload.
                made_ms = min(ancestry.made_ms, self.first_upload_for(source))
                has_ended = source.uploaded_ms <= made_ms
                other_version = f"{self.source}@{ancestry.made_ms}"
                version = source.database.version if has_ended else other_version
                self.origin = msgspec.structs.replace(
                    self.origin, restored_from=version, restored_index=index, restored_time=None
                )
                return

    def first_upload_for(self, other: Lifetime) -> int:
        """Return its first upload by the other's clock, if the store shows that to be earlier."""
        # In a store that was copied, all files have about one time, which says nothing of clocks.
        stored_ms = max(self.first_upload_ms - self.ahead_ms, self.database.first_modified_ms)
        return min(self.first_upload_ms, stored_ms + other.ahead_ms + _STORE_TICK_MS)

    def is_related(self, other: Lifetime) -> bool:
        """Return whether the data of both come from one database."""
        return not self.ancestry.isdisjoint(other.ancestry)

    def outlives(self, other: Lifetime, by_ms: int = 0) -> bool:
        """Return whether it has uploaded more than `by_ms` after the other had ended."""
        by_store_ms = self.database.modified_ms - other.database.modified_ms + _STORE_TICK_MS
        return min(self.uploaded_ms, other.uploaded_ms + by_store_ms) > other.due_ms + by_ms

    def supersedes(self, other: Lifetime) -> bool:
        """Return whether a restore prefers it to the other."""
        may_replace = (
            other.is_empty
            or self.source == other.database.name
            or self.database.name in other.ancestry
            or (self.is_related(other) and self.begun_ms >= other.begun_ms)
            or (bool(self.source) and self.origin.restored_from == other.origin.restored_from)
        )
        return may_replace and self.survives(other)

    def survives(self, other: Lifetime) -> bool:
        """Return whether it would supersede the other if the two were related."""
        is_original = other.source == self.database.name
        is_copy = self.source == other.database.name
        if is_original and other.is_stopped and not other.written_ms:
            # The copy has nothing of its own, so the next upload of the original is not awaited.
            return self.due_ms > other.due_ms
        is_derived = bool(self.source or self.directories & other.directories)
        # An unrelated database has data of its own, even if it takes no writes.
        used_ms = other.written_ms if is_original or is_copy else other.uploaded_ms
        overlap_ms = used_ms - max(self.begun_ms, other.begun_ms)
        return self.outlives(other, overlap_ms if overlap_ms > _BRIEF_OVERLAP_MS else 0) and (
            is_original
            or (not is_copy and self.begun_ms < other.begun_ms)
            or (is_derived and self.written_ms > other.uploaded_ms)
            or (is_copy and self.origin.restored_index >= other.last_index)
        )

    def conflicts_with(self, other: Lifetime, lives: Mapping[str, Lifetime]) -> bool:
        """Return whether it, or a copy that it descends from, lacks later writes of the other."""
        if self.source and not self.written_ms and self.is_related(other):
            others_only = lives.keys() & other.ancestry - self.ancestry
            if any(lives[name].written_ms for name in others_only):
                return True
        is_descendant = other.database.name in self.ancestry
        is_older = self.first_upload_ms < other.first_upload_ms
        if not self.is_related(other) or (is_older and not is_descendant):
            return False
        copies = lives.keys() & self.ancestry - other.ancestry
        return any(lives[name].lacks_later_writes(other) for name in copies)

    def lacks_later_writes(self, other: Lifetime) -> bool:
        """Return whether the other may have taken writes after the first upload of this one."""
        # A copy of the last upload or the last entry lacks none, even if its clock is behind.
        if self.origin.restored_from == other.database.version or (
            self.source == other.database.name and self.origin.restored_index == other.last_index
        ):
            return False
        return max(other.written_ms, other.last_entry_ms) >= self.first_upload_for(other)

    def resumes(self, other: Lifetime) -> bool:
        """Return whether it was restored from the other, which has uploaded nothing since."""
        return self.origin.restored_from == other.database.version and not other.supersedes(self)

    def follows(self, other: Lifetime) -> bool:
        """Return whether it resumes the other, or began in its directory after its last upload."""
        has_grown = bool(self.directories & other.directories) and other.uploaded_ms < self.begun_ms
        return self.resumes(other) or (has_grown and self is not other)


def _written_ms(chain: Chain, first_index: int) -> int:
    return _last_entry_ms(chain) if chain.last_piece.last_index > first_index else 0


def _last_entry_ms(chain: Chain) -> int:
    index = chain.last_piece.last_index
    same = takewhile(lambda piece: piece[0].last_index == index, chain.pieces_from_last())
    return min(file.time_ms for file, _ in same)


def lifetimes(databases: Mapping[str, Database]) -> dict[str, Lifetime]:
    """Return the lifetimes of the databases that have a readable piece."""
    lives = {name: Lifetime(database) for name, database in databases.items() if database.heads}
    for life in lives.values():
        life.find_source(lives.values())
    by_age = sorted(lives.values(), key=lambda life: life.first_upload_ms)
    for older, younger in combinations(by_age, 2):
        if younger.source == older.database.name or younger.directories & older.directories:
            younger.ancestry |= older.ancestry
    return lives


def candidates(databases: Mapping[str, Database]) -> list[str]:
    """Return the databases that no other supersedes without a conflict.

    An unreadable one may be the right one.
    """
    lives = lifetimes(databases)
    ended = {
        name
        for name, life in lives.items()
        for each in lives.values()
        if each.supersedes(life) and not each.conflicts_with(life, lives)
    }
    return [name for name in databases if name not in ended]


def survivors(databases: Mapping[str, Database]) -> list[str]:
    """Return the databases that no other supersedes, even with a conflict.

    An export takes these, since a scheduled one must go on after applications have moved to a copy.
    """
    lives = lifetimes(databases)
    ended = {name for name in lives if any(each.supersedes(lives[name]) for each in lives.values())}
    return [name for name in databases if name not in ended]


def likeliest(databases: Mapping[str, Database]) -> list[str]:
    """Narrow the survivors by a guess, which only a check may use.

    A database yields to one that follows it, and a copy to its original while both upload. One that
    was not restored also yields to an unrelated survivor, so a stray server fails no nightly check.
    """
    lives, names = lifetimes(databases), survivors(databases)
    ended = {
        name
        for name, life in lives.items()
        for each in lives.values()
        if each.follows(life) or (not life.source and each.survives(life))
    }
    names = [name for name in names if name not in ended] or names
    originals = lives.keys() & names
    copies = {
        name
        for name, life in lives.items()
        if life.source in originals and not life.outlives(lives[life.source])
    }
    return [name for name in names if name not in copies]


def reaching(databases: Mapping[str, Database], time_ms: int, *, other_than: str) -> list[str]:
    """Return the databases that reach a time: those related to the excluded one, if any."""
    lives = lifetimes(databases)
    own = lives.pop(other_than, None)
    names = [name for name in lives if any(a <= time_ms <= b for a, b in databases[name].spans())]
    return [name for name in names if own and own.is_related(lives[name])] or names


def choose(databases: Mapping[str, Database], name: str | None, select: Selector) -> Database:
    """Return the named database, or the only selected one; raises RestorePointError."""
    if name is not None and name not in databases:
        raise RestorePointError(
            f"this URL has no database {name}", remedy=f"name one of {', '.join(databases)}"
        )
    names = [name] if name else select(databases)
    if len(names) != 1:
        raise RestorePointError(
            f"this URL has the databases {', '.join(names)}, and each may be the one in use",
            remedy="`vaylix backup list` shows their origins, nodes and last writes; name one of "
            "them with --database",
        )
    return databases[names[0]]
