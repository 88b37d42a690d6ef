"""The databases that the data of another one have passed through. Reads no file and no clock.

A restore begins a new database, whose backup has none of the earlier changes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from vaylix_protocol.times import parse_time
from vaylix_server.backups.continuous.recovery.choice import lifetimes

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from vaylix_server.backups.continuous.catalog import Database
    from vaylix_server.backups.continuous.recovery.choice import Lifetime


class Predecessor(NamedTuple):
    """A database whose writes another one has inherited: all, or those up to `until_ms`."""

    database: Database
    until_ms: int | None


def predecessor_at(databases: Mapping[str, Database], name: str, time_ms: int) -> str | None:
    """Return the nearest predecessor of a database that had not begun at a time."""
    life = lifetimes(databases).get(name)
    if life is None or life.first_upload_ms <= time_ms:
        return None
    return next((earlier.database.name for earlier in predecessors(databases, name)), None)


def predecessors(
    databases: Mapping[str, Database], name: str, since_ms: int | None = None
) -> Iterator[Predecessor]:
    """Yield those of a database, the nearest first; with `since_ms`, those with later entries."""
    lives, until_ms = lifetimes(databases), None
    life, left = lives.get(name), set(lives) - {name}
    while life is not None and (names := sorted(left & life.ancestry)):
        # The nearest one descends from all the others.
        earlier = max((lives[each] for each in names), key=lambda each: len(each.ancestry))
        left.remove(earlier.database.name)
        ends = (until_ms, _inherited_until(life, earlier))
        until_ms = min((end for end in ends if end is not None), default=None)
        # The time of a piece can be a millisecond before that of its last entry.
        if since_ms is None or (earlier.has_own_entries and earlier.last_entry_ms + 1 >= since_ms):
            yield Predecessor(earlier.database, until_ms)
        life = earlier


def _inherited_until(life: Lifetime, earlier: Lifetime) -> int | None:
    """Return the time up to which a database has the writes of an earlier one; None for all."""
    genesis = life.genesis
    if life.source == earlier.database.name:
        if genesis.restored_index >= earlier.last_index:
            return None
        if genesis.restored_time:
            return parse_time(genesis.restored_time, now_ms=0)
    # `pitr restore` records no time, but it cannot have taken writes from after the first upload.
    return life.first_upload_ms if earlier.last_entry_ms > life.first_upload_ms else None
