"""Encrypts the values and the shared users on their way to a `SealingStore`.

The wrapper forwards only the members that it lists, so a new method of stores cannot bypass it.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from dataclasses import replace
from typing import TYPE_CHECKING, Final, cast

from vaylix_server.interfaces import EngineKeys, EngineView, SharedRow, TrackedChange
from vaylix_server.write.engine.data_key import OVERHEAD_BYTES, DataKey

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Mapping

    from vaylix_server.interfaces import (
        PrefixPage,
        PrefixStore,
        SealingStore,
        SharingStore,
        WholeStore,
    )
    from vaylix_storage import Entry, KeyProvider


# No value passes through these.
_FORWARDED: Final = frozenset(
    {
        *("scan", "close", "warning"),
        *("scan_prefix", "prefix_tags"),
        *("missing_features", "upgrade"),
        *("count", "can_replace_all", "is_being_replaced"),
        *("report_server", "servers"),
    }
)


class SealedStore:
    """Has the features that `inner` declares, and takes only `EngineKeys` and `TrackedChange`."""

    def __init__(self, inner: SealingStore, provider: KeyProvider) -> None:
        inner.expect_sealed()
        self.inner = inner
        self._provider = provider
        self._key: DataKey | None = None

    def __getattr__(self, name: str) -> object:
        if name not in _FORWARDED:
            raise AttributeError(name)
        return getattr(self.inner, name)

    async def tend(self) -> int:
        """Also notice a new data key, after `engine decrypt` and `engine encrypt`."""
        await self._load_key()
        return await self.inner.tend()

    async def read(self, keys: EngineKeys) -> EngineView:
        """See `EngineStore`."""
        key = self._key or await self._load_key()
        return _opened_view(key, await self.inner.read(_with_overhead(keys)), keys)

    async def transact(self, keys: EngineKeys, change: TrackedChange) -> None:
        """See `EngineStore`."""
        key = self._key or await self._load_key()
        await self.inner.transact(_with_overhead(keys), _SealedChange(change, key, keys))

    async def read_prefix(
        self, prefix: bytes, start: bytes, count: int, bytes_max: int
    ) -> PrefixPage:
        """See `PrefixStore`; the page may be larger, and the server cuts it."""
        key, store = self._key or await self._load_key(), cast("PrefixStore", self.inner)
        page = await store.read_prefix(prefix, start, count, bytes_max + OVERHEAD_BYTES * count)
        return replace(page, view=replace(page.view, entries=key.open_entries(page.view.entries)))

    async def read_shared(self, known_revision: int) -> SharedRow:
        """See `SharingStore`."""
        key, store = self._key or await self._load_key(), cast("SharingStore", self.inner)
        return _opened_row(key, await store.read_shared(known_revision), known_revision)

    async def swap_shared(self, expected_revision: int, row: SharedRow) -> bool:
        """See `SharingStore`."""
        key, store = self._key or await self._load_key(), cast("SharingStore", self.inner)
        sealed = SharedRow(row.revision, key.seal_shared(row.content))
        return await store.swap_shared(expected_revision, sealed)

    async def snapshot(self) -> AsyncGenerator[EngineView, None]:
        """See `WholeStore`."""
        key, store = self._key or await self._load_key(), cast("WholeStore", self.inner)
        async with aclosing(store.snapshot()) as views:
            async for view in views:
                yield replace(view, entries=key.open_entries(view.entries))

    async def replace_all(self, pages: AsyncIterator[Mapping[bytes, Entry]], floor: int) -> None:
        """See `WholeStore`."""
        key, store = self._key or await self._load_key(), cast("WholeStore", self.inner)
        async with aclosing(key.seal_entries(page) async for page in pages) as sealed:
            await store.replace_all(sealed, floor)

    async def _load_key(self) -> DataKey:
        """Return the data key. A running server keeps it when `engine rewrap` removes its copy."""
        copies, key = await self.inner.wrapped_keys(), self._key
        if key is not None and any(copy.startswith(key.id) for copy in copies):
            return key
        self._key = None
        self._key = (await asyncio.to_thread(DataKey.unwrap, self._provider, copies))[0]
        return self._key


class _SealedChange(TrackedChange):
    """Passes the store's marks on to the change of the server."""

    def __init__(self, clear: TrackedChange, key: DataKey, keys: EngineKeys) -> None:
        super().__init__(self._seal_changes)
        self._clear = clear
        self._key = key
        self._keys = keys

    def mark_uncommitted(self) -> None:
        super().mark_uncommitted()
        self._clear.mark_uncommitted()

    def mark_committing(self) -> None:
        self._clear.mark_committing()
        super().mark_committing()

    def _seal_changes(self, view: EngineView) -> Mapping[bytes, Entry | None]:
        changes = self._clear(_opened_view(self._key, view, self._keys))
        return {
            name: None if entry is None else self._key.seal_entry(name, entry)
            for name, entry in changes.items()
        }


def _with_overhead(keys: EngineKeys) -> EngineKeys:
    """Return the keys with a higher limit, since theirs counts clear bytes."""
    limit = keys.value_bytes_max + OVERHEAD_BYTES * len(keys)
    return EngineKeys(keys, **vars(keys) | {"value_bytes_max": limit})


def _opened_view(key: DataKey, view: EngineView, keys: EngineKeys) -> EngineView:
    entries = key.open_entries(view.entries, keys.without_value)
    shared = view.shared and _opened_row(key, view.shared, keys.shared_revision)
    return EngineView(entries, view.now_ms, view.revisions, shared)


def _opened_row(key: DataKey, row: SharedRow, known_revision: int | None) -> SharedRow:
    is_needed = row.revision not in {0, known_revision}
    return replace(row, content=key.open_shared(row.content) if is_needed else b"")
