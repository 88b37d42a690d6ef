"""Describes the databases of a URL to an operator. Reads no file and no clock."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.recovery.choice import candidates, lifetimes

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from vaylix_server.backups.continuous.catalog import Chain, Database
    from vaylix_server.backups.continuous.names import BackupKey
    from vaylix_server.backups.continuous.recovery.choice import Lifetime


def describe(
    databases: Mapping[str, Database], key: BackupKey, *, with_chains: bool
) -> Iterator[str]:
    """Yield lines with the times, parent, nodes and size of each database."""
    lives, current = lifetimes(databases), candidates(databases)
    for name, database in databases.items():
        yield f"database {name}"
        for successor, life in lives.items():
            if life.source == name and name in lives and life.follows(lives[name]):
                yield f"  ended, and was restored as {successor}"
        if not key.opens(name):
            yield "  written with another key"
        for span in database.spans():
            yield f"  restorable from {time_text(span.first_ms)} to {time_text(span.last_ms)}"
        if name in lives:
            yield from _lifetime_lines(lives[name])
        if len(databases) > 1 and current == [name]:
            yield "  the default, since it has all writes of the others"
        if with_chains:
            yield from map(_chain_line, database.chains.values())


def _lifetime_lines(life: Lifetime) -> Iterator[str]:
    point = f" as of {life.genesis.restored_time}" if life.genesis.restored_time else ""
    parent = f"restored from {life.source}{point}" if life.source else "none"
    written = f"by {time_text(life.written_ms)}" if life.written_ms else "none in this backup"
    size = sum(size for _, size in life.database.files())
    yield f"  parent: {parent}"
    yield f"  nodes: {', '.join(life.nodes)}"
    yield f"  last write: {written}"
    yield f"  last upload: {time_text(life.uploaded_ms)}{', at a stop' if life.is_stopped else ''}"
    yield f"  size: {life.last_index} log entries, {size} bytes in the store"


def _chain_line(chain: Chain) -> str:
    last = chain.last_piece
    size = sum(size for _, size in chain.files())
    gaps = ", files are missing" if chain.missing_serials() or chain.orphans() else ""
    return (
        f"  chain {last.chain}: {time_text(chain.begun_ms)} to "
        f"{time_text(max(last.time_ms, chain.begun_ms))}, up to entry {last.last_index}, "
        f"{size} bytes{gaps}"
    )
