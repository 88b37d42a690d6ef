"""A data engine in memory, for testing the layers above an engine.

A dict stands in for the external database.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from vaylix_server.hookspecs import hookimpl
from vaylix_server.interfaces import DataEngine, EngineKeys, EngineView, SharedRow
from vaylix_storage import position_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_server.interfaces import Change
    from vaylix_storage import Entry


_SWEPT_MAX: Final = 100


class MemoryEngine:
    """A plugin with the data engine `in-memory`. Servers with the same instance share its keys.

    To inject faults, override `meet`, which is awaited at each step of a call. The server ignores
    inherited feature flags, so a subclass that is to store the revisions of keys must set
    `stores_revisions = True` itself.

    `vaylix_server.interfaces` has the contracts of the methods.
    """

    stores_kinds = True
    stores_revisions = True
    shares_users = True

    def __init__(self) -> None:
        self.entries: dict[bytes, Entry] = {}
        self.shared_row = SharedRow()
        self._revision = 1
        # For each open transaction, the keys that others have written since it began.
        self._written: dict[object, set[bytes]] = {}

    @hookimpl
    def vaylix_data_engines(self) -> list[DataEngine]:
        """Register the engine."""
        return [
            DataEngine(
                name="in-memory",
                open=lambda _url: self,
                how_to_count="count them in the test",
                how_to_clear="clear them in the test",
                how_to_back_up="copy them in the test",
            )
        ]

    async def meet(self, step: str) -> None:
        """Yield to the event loop at a step of a call; override this to delay or fail that step.

        `step` is `read`, `scan` or `tend` at the start of the method of that name. It is `begin`
        before each attempt of `transact`, and `commit` before `transact` or `swap_shared` writes.
        """
        del step
        await asyncio.sleep(0)

    async def read(self, keys: Sequence[bytes]) -> EngineView:
        """Return the entries under these keys."""
        await self.meet("read")
        return self._view(keys)

    async def transact(self, keys: Sequence[bytes], change: Change) -> None:
        """Pass the entries of `keys` to `change`, and store the entries that it returns.

        Start again if another transaction has written one of `keys` in the meantime.
        """
        count = keys.revision_count if isinstance(keys, EngineKeys) else 0
        transaction = object()
        try:
            while True:
                await self.meet("begin")
                written = self._written[transaction] = set()
                view = replace(self._view(keys), revisions=self._new_revisions(count))
                changes = change(view)
                await self.meet("commit")
                # Equal entries do not show a key that was created and removed meanwhile.
                if written.isdisjoint(keys) and view.entries == self._view(keys).entries:
                    break
        finally:
            self._written.pop(transaction, None)
        for written in self._written.values():
            written.update(changes)
        for key, entry in changes.items():
            if entry is None:
                self.entries.pop(key, None)
            else:
                self.entries[key] = entry

    async def scan(self, position: int, count: int) -> EngineView:
        """Return the next entries in the order of their keys' hashes, from the hash `position`."""
        await self.meet("scan")
        ordered = sorted((position_of(key), key) for key in self.entries)
        return self._view([key for own, key in ordered if own >= position][:count])

    async def read_shared(self, known_revision: int) -> SharedRow:
        """Return the `SharedRow`, which has the users and roles of all servers on this engine."""
        return (
            SharedRow(known_revision)
            if self.shared_row.revision == known_revision
            else self.shared_row
        )

    async def swap_shared(self, expected_revision: int, row: SharedRow) -> bool:
        """Replace the `SharedRow` if it has the expected revision; return whether it did."""
        await self.meet("commit")
        if is_expected := self.shared_row.revision == expected_revision:
            self.shared_row = row
        return is_expected

    async def tend(self) -> int:
        """Remove up to 100 expired entries, and return their number."""
        await self.meet("tend")
        now_ms = self._view(()).now_ms
        expired = [key for key, entry in self.entries.items() if 0 < entry.expires_at_ms <= now_ms]
        for key in expired[:_SWEPT_MAX]:
            del self.entries[key]
        return len(expired[:_SWEPT_MAX])

    async def close(self) -> None:
        """Do nothing, since another server may still use this engine."""

    def _new_revisions(self, count: int) -> range:
        self._revision += count
        return range(self._revision - count + 1, self._revision + 1)

    def _view(self, keys: Sequence[bytes]) -> EngineView:
        entries = {key: self.entries[key] for key in keys if key in self.entries}
        is_asked = isinstance(keys, EngineKeys) and keys.shared_revision is not None
        shared = self.shared_row if is_asked else None
        return EngineView(entries, time.time_ns() // 1_000_000, shared=shared)
