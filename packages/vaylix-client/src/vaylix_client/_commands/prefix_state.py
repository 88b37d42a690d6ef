"""One state of a prefix: read whole, or brought up to date with its changes. Pure."""

from __future__ import annotations

from dataclasses import replace
from operator import attrgetter
from typing import TYPE_CHECKING

from vaylix_client import _call as reply
from vaylix_client._base.arguments import to_bytes
from vaylix_client._commands.read_commands import ReadCommands
from vaylix_client._connection.steps import send
from vaylix_client._item import Item
from vaylix_client.errors import CallTimeoutError, InvalidCallError, QuotaExceededError
from vaylix_protocol import PREFIX_KEYS_MAX, ErrorCode, ReadChanges

if TYPE_CHECKING:
    from vaylix_client._base.arguments import Key
    from vaylix_client._connection.steps import Runtime, Steps
    from vaylix_protocol import Changes, Tag


def prefix_state(runtime: Runtime, prefix: Key) -> Steps[tuple[list[Item], Tag]]:
    """Read all pages of a prefix, and begin again whenever it changes between two of them."""
    deadline, name = runtime.deadline(), to_bytes(prefix).decode(errors="replace")
    items: list[Item] = []
    tag: Tag | None = None
    while True:
        after = items[-1].key if items else None
        call = ReadCommands.read_prefix_page(prefix, after=after, count=PREFIX_KEYS_MAX)
        page = yield from send(call)
        if page.tag is None:
            raise QuotaExceededError.of(
                ErrorCode.QUOTA_EXCEEDED,
                f"the prefix {name!r} has more than {PREFIX_KEYS_MAX} keys; use a longer one, "
                "or read it page by page with read_prefix_page()",
            )
        if items and page.tag != tag:
            if runtime.now() >= deadline:
                raise CallTimeoutError.of(
                    ErrorCode.TRANSPORT_IO_FAILED,
                    f"the prefix {name!r} kept changing between its pages; use a longer one, "
                    "or read it page by page with read_prefix_page()",
                    retryable=True,
                )
            items = []
            continue
        items += page.items
        tag = page.tag
        if not page.has_more:
            return items, tag


class PrefixCopy:
    """The items below a prefix as of the last reply, so that the next one holds only changes."""

    def __init__(self, runtime: Runtime, prefix: bytes) -> None:
        self._runtime = runtime
        self._prefix = prefix
        # The keys of each group by its digest, and the sorted items of all groups.
        self._copy: tuple[dict[int, list[str]], list[Item]] = ({}, [])

    def read(self) -> Steps[tuple[list[Item], Tag]]:
        """Return what `prefix_state` does, which also takes over where changes cannot be read."""
        deadline = self._runtime.deadline()
        while self._runtime.now() < deadline:
            groups, items = self._copy
            call = reply.call_of(ReadChanges(self._prefix, tuple(groups)), reply.changes)
            try:
                changes = yield from send(call)
            except (InvalidCallError, QuotaExceededError):
                # A data engine lacks the command, or the limits are too low for the digests.
                break
            if changes.tag is None or (changes.has_more and not changes.groups):
                # There are too many keys, or one group is larger than a frame.
                break
            self._copy = groups, items = _with_changes(groups, items, changes)
            if not changes.has_more:
                return [_as_of(item, changes.now_ms) for item in items], changes.tag
        return (yield from prefix_state(self._runtime, self._prefix))


def _with_changes(
    groups: dict[int, list[str]], items: list[Item], changes: Changes
) -> tuple[dict[int, list[str]], list[Item]]:
    groups = groups.copy()
    gone = {key for digest in changes.gone for key in groups.pop(digest, ())}
    items = [item for item in items if item.key not in gone]
    for group in changes.groups:
        added = [Item.of(each, changes.now_ms) for each in group.items]
        groups[group.digest] = [item.key for item in added]
        items += added
    items.sort(key=attrgetter("key"))
    return groups, items


def _as_of(item: Item, now_ms: int) -> Item:
    """Return an item of an earlier reply with the time to live that it has now."""
    if not item.expires_at_ms:
        return item
    ttl = max(0, item.expires_at_ms - now_ms) / 1000
    if item.kind:
        return replace(item, ttl=ttl)
    # This is faster than `replace`.
    return Item(item.key, item.value, item.revision, ttl, item.expires_at_ms)
