"""Reads and writes of entries with their revisions, for the checks of a store."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_server.interfaces import EngineKeys

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from vaylix_server.interfaces import EngineStore, EngineView
    from vaylix_storage import Entry


async def read_entries(store: EngineStore, keys: Iterable[bytes]) -> dict[bytes, Entry]:
    """Return the entries that exist."""
    named = EngineKeys(keys, without_value=(), value_bytes_max=2**20, with_revisions=True)
    return dict((await store.read(named)).entries)


async def write_entries(store: EngineStore, changes: Mapping[bytes, Entry | None]) -> None:
    """Store entries unchanged, and remove those that are None."""
    keys = EngineKeys(changes, without_value=changes, value_bytes_max=0, with_revisions=True)
    await store.transact(keys, lambda _: changes)


async def next_revision(store: EngineStore) -> int:
    """Return the revision that a write would get."""
    revisions: list[int] = []

    def observe(view: EngineView) -> Mapping[bytes, Entry | None]:
        revisions.append(view.revisions[0])
        return {}

    keys = EngineKeys(
        [b"any"], without_value=(), value_bytes_max=0, with_revisions=True, revision_count=1
    )
    await store.transact(keys, observe)
    return revisions[-1]
