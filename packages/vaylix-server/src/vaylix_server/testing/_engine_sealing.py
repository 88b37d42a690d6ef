"""The rules of a `SealingStore`. A prefix stands for the encryption."""

from __future__ import annotations

from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING, Final, cast

from vaylix_server.interfaces import EngineSetupError, EngineUnavailableError, SharedRow
from vaylix_server.testing._engine_entries import read_entries, write_entries
from vaylix_server.write.engine.path import declares
from vaylix_storage import Entry, make_entry

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from vaylix_server.interfaces import EngineStore, SealingStore, SharingStore, WholeStore


_ID: Final = b"\x00\xff'\\"
_FIRST: Final = _ID + b"first"
_SECOND: Final = _ID + b"second"


async def forms_do_not_mix(open_store: Callable[[], EngineStore], running: EngineStore) -> None:
    """Seal and open a database. One that cannot replace all keys is only sealed, while empty."""
    converts_data = declares(running, "handles_all_keys") and (
        cast("WholeStore", running).can_replace_all
    )
    clear = {b"a": make_entry(b"one", 3, 2**62, 5), b"b": make_entry(b"", 1, 0, 7)}
    shares = converts_data and declares(running, "shares_users")
    if converts_data:
        await write_entries(running, clear)
    if shares:
        await cast("SharingStore", running).swap_shared(0, SharedRow(2, b"users"))
    async with AsyncExitStack() as opened:

        def new_store(*, is_sealed: bool) -> SealingStore:
            store = cast("SealingStore", open_store())
            opened.push_async_callback(store.close)
            if is_sealed:
                store.expect_sealed()
            return store

        await _require(EngineSetupError, new_store(is_sealed=True).tend(), "clear data as sealed")
        await new_store(is_sealed=False).convert(_sealed, _ID.__add__, _FIRST)
        await _require(EngineSetupError, new_store(is_sealed=False).tend(), "sealed data as clear")
        await _require(EngineUnavailableError, write_entries(running, clear), "a clear writer")
        store = new_store(is_sealed=True)
        await _require(
            EngineUnavailableError, write_entries(store, clear), "a value without the id"
        )
        if not converts_data:
            await write_entries(store, _sealed(clear))
        assert await read_entries(store, clear) == _sealed(clear), "the sealed entries differ"
        if shares:
            row = await cast("SharingStore", store).read_shared(2)
            assert row.content == _ID + b"users", "the shared row is not sealed anew"
        await _copies_change(store)
        if converts_data:
            await store.convert(_opened, lambda content: content.removeprefix(_ID), None)
            found = await read_entries(new_store(is_sealed=False), clear)
            assert found == clear, "the opened entries differ"


async def _copies_change(store: SealingStore) -> None:
    await store.change_wrapped_keys(_FIRST, _SECOND)
    assert sorted(await store.wrapped_keys()) == [_FIRST, _SECOND], "a copy of the key is missing"
    await store.change_wrapped_keys(_SECOND, None)
    with suppress(EngineUnavailableError):
        await store.change_wrapped_keys(_FIRST, None)
    assert list(await store.wrapped_keys()) == [_SECOND], "not exactly the kept copy is left"


async def _require(error: type[Exception], call: Awaitable[object], accepted: str) -> None:
    with suppress(error):
        await call
        raise AssertionError(f"the store accepts {accepted}")


def _sealed(entries: Mapping[bytes, Entry]) -> dict[bytes, Entry]:
    return _with_values(entries, _ID.__add__)


def _opened(entries: Mapping[bytes, Entry]) -> dict[bytes, Entry]:
    return _with_values(entries, lambda value: value.removeprefix(_ID))


def _with_values(
    entries: Mapping[bytes, Entry], change: Callable[[bytes], bytes]
) -> dict[bytes, Entry]:
    return {
        key: make_entry(change(each.value), each.version, each.expires_at_ms, each.revision)
        for key, each in entries.items()
    }
