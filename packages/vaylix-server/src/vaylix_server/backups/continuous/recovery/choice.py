"""Which database of a URL the commands take. Reads no file and no clock.

Nothing in the store shows which of two databases the applications have used. So a command takes a
database unasked only if it has all writes of all others, and else asks for `--database`.

A database *continues* another if it began with all its entries, after the other had ended. A copy
without a write of its own needs no such successor, and neither does a server that never held data.
"""

from __future__ import annotations

from dataclasses import replace
from functools import reduce
from itertools import combinations, takewhile
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_server.backups.continuous.files import Genesis
from vaylix_server.backups.continuous.recovery.request import UnmetError
from vaylix_storage.errors import RestorePointError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from vaylix_server.backups.continuous.catalog import Chain, Database
    from vaylix_server.backups.continuous.recovery.request import Request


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
        geneses = [head.genesis for head in heads.values()]
        self.directories = {
            each for genesis in geneses for each in (genesis.node_id, *genesis.directories)
        }
        self.nodes = sorted({genesis.node_name or genesis.node_id for genesis in geneses})
        # In a cluster, only the restored node knows of the restore.
        self.genesis = reduce(Genesis.inheriting, reversed(geneses))
        self.source = (self.genesis.restored_from or "").partition("@")[0]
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
        first_upload_ms = min(self.begun_ms, self.genesis.begun_ms or self.begun_ms)
        if self.genesis.ancestry is not None:
            # `cluster recover --standalone` may return to a folder from before the cluster.
            self.begun_ms = max(self.begun_ms, self.genesis.ancestry.made_ms)
            first_upload_ms = max(first_upload_ms, self.genesis.ancestry.made_ms)
        self.first_upload_ms = first_upload_ms
        self.first_index = min(genesis.first_index for genesis in geneses)
        self.last_index = database.serving(None).last_index
        # The first piece that has the last entry; 0 if no chain has added an entry.
        self.written_ms = max(
            max(head.genesis.written_ms, _written_ms(chains[name], head.genesis.first_index))
            for name, head in heads.items()
        )
        # Unlike `written_ms`, this also dates entries that only the base of a new chain has.
        self.last_entry_ms = min(
            _last_entry_ms(chain)
            for chain in chains.values()
            if chain.last_piece.last_index == self.last_index
        )
        has_data = self.last_index > _FIRST_ENTRIES or any(genesis.has_keys for genesis in geneses)
        self.is_empty = not (has_data or self.source or self.written_ms)
        # Itself, and the databases that its data come from; `lifetimes` adds the indirect ones.
        self.ancestry = {database.name, self.source} - {""}

    @property
    def has_own_entries(self) -> bool:
        """Whether it has entries beyond those that it was restored from."""
        return not self.is_empty and self.last_index != self.genesis.restored_index

    def find_source(self, lives: Collection[Lifetime]) -> None:
        """Count as restored from the nearest of these that `Ancestry` names, if there is one."""
        if (ancestry := self.genesis.ancestry) is None:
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
                self.genesis = msgspec.structs.replace(
                    self.genesis, restored_from=version, restored_index=index, restored_time=None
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

    def follows(self, other: Lifetime) -> bool:
        """Return whether it began with data of the other, which has uploaded nothing since."""
        if self.source == other.database.name:
            is_from_last_upload = self.genesis.restored_from == other.database.version
            return is_from_last_upload or other.uploaded_ms <= self.first_upload_for(other)
        return bool(self.directories & other.directories) and other.uploaded_ms < self.begun_ms

    def has_all_of(self, other: Lifetime) -> bool:
        """Return whether it began with as many entries as the other has."""
        is_copy = self.source == other.database.name
        return (self.genesis.restored_index if is_copy else self.first_index) >= other.last_index

    def continues(self, other: Lifetime) -> bool:
        """Return whether it began with all entries of the other, which had ended."""
        return self.follows(other) and self.has_all_of(other) and self.outlives(other)

    def has_writes(self, source: Lifetime | None) -> bool:
        """Return whether it has a state that its source lacks, or has replaced that source's."""
        if source is None or self.has_own_entries:
            return not self.is_empty
        return self.follows(source) and not self.has_all_of(source)

    def retires(self, other: Lifetime) -> bool:
        """Return whether it has outlived the other for as long as both were in use."""
        has_taken_over = (self.source or self.is_related(other)) and (
            self.follows(other) or max(self.begun_ms, self.written_ms) > other.uploaded_ms
        )
        if self.begun_ms > other.begun_ms and not has_taken_over:
            # Neither an idle drill nor a replacement that began empty may hide a failure.
            return False
        is_kin = other.source == self.database.name or self.source == other.database.name
        # An unrelated database has data of its own, even if it takes no writes.
        used_ms = other.written_ms if is_kin else other.uploaded_ms
        overlap_ms = used_ms - max(self.begun_ms, other.begun_ms)
        return self.outlives(other, overlap_ms if overlap_ms > _BRIEF_OVERLAP_MS else 0)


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
    """Return the databases of which each has writes that no other has, and the unreadable ones.

    Of several with the same writes, the one with the last upload counts.
    """
    lives, held = lifetimes(databases), dict[str, frozenset[str]]()
    for name, life in sorted(lives.items(), key=lambda item: item[1].uploaded_ms):
        own = frozenset([name] if life.has_writes(lives.get(life.source)) else [])
        held[name] = own.union(*(held[each] for each in held if life.continues(lives[each])))
    latest = {writes: name for name, writes in held.items()}
    names = {name for writes, name in latest.items() if not any(writes < more for more in latest)}
    return [name for name in databases if name in names or name not in lives]


def in_use(databases: Mapping[str, Database]) -> list[str]:
    """Return the candidates that have not ended long ago. Only a check may rely on this guess."""
    lives, names = lifetimes(databases), candidates(databases)
    rivals = [lives[name] for name in names if name in lives]
    ended = {life.database.name for life in rivals if any(each.retires(life) for each in rivals)}
    return [name for name in names if name not in ended]


def choose(databases: Mapping[str, Database], request: Request) -> Database:
    """Return the named database, or the only candidate; raises UnmetError."""
    if request.database is None:
        names = candidates(databases)
        if len(names) == 1:
            return databases[names[0]]
        error = RestorePointError(
            f"this URL has the databases {', '.join(names)}, and none has all writes of the others",
            remedy="name the one in use with --database; once you need no other, move all "
            "other folders out of the store",
        )
    elif request.database in databases:
        return databases[request.database]
    else:
        names = list(databases)
        reason = f"this URL has no database {request.database}"
        error = RestorePointError(reason, remedy=f"name one of {', '.join(names)}")
    raise UnmetError(error, (replace(request, database=name, in_use=name) for name in names))
