"""The rules of a `PrefixStore`, checked with two stores on one database."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_protocol import PREFIX_KEYS_MAX, Tag
from vaylix_server.testing._engine_entries import write_entries
from vaylix_storage import Entry, make_entry, position_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_server.interfaces import EngineStore, PrefixStore


async def pages_keep_their_bounds(writer: EngineStore, reader: PrefixStore) -> None:
    """Require the live keys of exactly the prefix, within start, count and size."""
    keys = [b"p/", b"p/\0", b"p/a", "p/\U0010ffff".encode()]
    entry = make_entry(bytes(100), 1, 0, 2)
    await write_entries(writer, dict.fromkeys([*keys, b"p", b"p0", b"p/gone"], entry))
    await write_entries(writer, {b"p/gone": None, b"p/expired": make_entry(b"", 1, 1, 3)})
    for start, count, bytes_max, wanted, has_more in (
        (b"p/", 4, 999, keys, False),
        (b"p/", 99, 999, keys, False),
        (b"p/", 3, 999, keys[:3], True),
        (b"p/", 9, 205, keys[:2], True),
        (b"p/a", 9, 0, keys[2:3], True),
        (b"p/b", 9, 0, keys[3:], False),
        (b"q", 9, 999, [], False),
    ):
        page = await reader.read_prefix(b"p/", start, count, bytes_max)
        assert page.view.entries == dict.fromkeys(wanted, entry), f"the page is not {wanted}"
        assert page.has_more == has_more, f"`has_more` is wrong after {wanted}"
        assert [page.tag] == list(await reader.prefix_tags([b"p/"])), "a page has another tag"
    await write_entries(writer, {b"p/expired": None})
    keys.sort(key=position_of)
    view = await reader.scan_prefix(b"p/", position_of(keys[1]), 2)
    assert view is None or list(view.entries) == keys[1:3], "a scan of a prefix has other keys"


async def tags_follow_changes(writer: EngineStore, reader: PrefixStore) -> None:
    """Require another tag after each change but a renewal, and none for too many keys."""

    async def tag_after(changes: Mapping[bytes, Entry | None]) -> Tag | None:
        await write_entries(writer, changes)
        tag, empty = await reader.prefix_tags([b"p/", b"q/"])
        assert empty == Tag(0, 0), "an empty prefix has another tag than (0, 0)"
        assert tag is None or 0 <= tag.revision < 2**53, "a digest is too large"
        return tag

    old, late = make_entry(b"", 1, 0, 2), make_entry(b"", 1, 0, 3)
    tags = [await tag_after({b"p/a": old, b"p/b": make_entry(b"", 1, 0, 9)})]
    assert await tag_after({b"p/a": make_entry(b"", 1, 2**63, 2)}) in tags, (
        "a renewal changes a tag"
    )
    steps: dict[str, dict[bytes, Entry | None]] = {
        "a late commit of a lower revision": {b"p/a": late},
        "a rename": {b"p/a": None, b"p/c": late},
        "an expiry": {b"p/c": make_entry(b"", 1, 1, 3)},
        "a removal": {b"p/b": None},
    }
    for name, changes in steps.items():
        tags.append(await tag_after(changes))
        assert tags[-1] not in tags[:-1], f"a tag misses {name}"
    full = await tag_after({b"p/%d" % number: old for number in range(PREFIX_KEYS_MAX)})
    assert (full and full.count) == PREFIX_KEYS_MAX, "a tag has the wrong number of keys"
    assert await tag_after({b"p/a": old}) is None, "a prefix with too many keys has a tag"
