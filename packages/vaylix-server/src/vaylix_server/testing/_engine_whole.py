"""The rules of a `WholeStore`, checked with two stores on one database."""

from __future__ import annotations

from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final, cast

from vaylix_server.testing._engine_entries import next_revision, read_entries, write_entries
from vaylix_storage import Entry, make_entry

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from vaylix_server.interfaces import EngineStore, WholeStore


# More than a page of any sensible size.
_KEY_COUNT: Final = 2500
_FLOOR: Final = 2**52


class _AbortError(Exception):
    pass


async def snapshots_are_of_one_moment(writer: EngineStore, reader: WholeStore) -> None:
    """Require the live entries in order, without a write that follows the first view."""
    revision = await next_revision(writer)
    live = {b"%04d" % n: make_entry(b"v%d" % n, 1 + n, 0, revision) for n in range(_KEY_COUNT)}
    live[b"large"] = make_entry(bytes(range(256)) * 8192, 1, 2**62, revision)
    await write_entries(
        writer, live | {b"expired": make_entry(b"", 1, 1, 2), b"gone": live[b"0000"]}
    )
    await write_entries(writer, {b"gone": None})
    assert await reader.count() == len(live), "the count is not that of the live keys"
    async with aclosing(reader.snapshot()) as views:
        first = await anext(views)
        assert not first.entries, "the first view of a snapshot has entries"
        assert first.revisions[0] >= revision, "a snapshot has a revision below a stored one"
        await write_entries(writer, {b"0000": None, b"large": None, b"new": live[b"0000"]})
        found = [item async for view in views for item in view.entries.items()]
    assert found == sorted(live.items()), "a snapshot differs from the entries at its beginning"


async def replacements_are_atomic(replacer: WholeStore, other: EngineStore) -> None:
    """Require the old entries until the commit and after a failure, and then only the new ones."""
    keys, revision = [b"a", b"b", b"c"], await next_revision(other)
    old = dict.fromkeys(keys[:2], make_entry(b"old", 1, 0, revision))
    await write_entries(other, old)

    async def pages(*, fails: bool) -> AsyncIterator[Mapping[bytes, Entry]]:
        yield {}
        for key in keys[1:]:
            yield {key: make_entry(key, 7, 2**62, 1)}
            assert await read_entries(other, keys) == old, "a reader sees a part of a replacement"
        await other.tend()
        assert cast("WholeStore", other).is_being_replaced, "`tend` misses a replacement"
        if fails:
            raise _AbortError

    with suppress(_AbortError):
        await replacer.replace_all(pages(fails=True), 0)
    assert await read_entries(other, keys) == old, "a failed replacement has changed entries"
    for floor in (0, _FLOOR):
        await replacer.replace_all(pages(fails=False), floor)
        old = await read_entries(other, keys)
        found = {key: (each.value, each.version, each.expires_at_ms) for key, each in old.items()}
        assert found == {key: (key, 7, 2**62) for key in keys[1:]}, "the new entries differ"
        revisions = [each.revision for each in old.values()]
        assert min(revisions) > max(floor, revision), "a replacement lowers a revision"
        revision = await next_revision(other)
        assert revision > max(revisions), "a revision falls after a replacement"
    await other.tend()
    assert not cast("WholeStore", other).is_being_replaced, "a replacement seems to go on"
