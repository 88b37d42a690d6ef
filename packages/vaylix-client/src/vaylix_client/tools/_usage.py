"""Sums up the keys below a prefix as a tree, in bounded memory. Pure.

A server returns keys in the order of their checksums. So the keys so far are a uniform sample, and
the cursor tells which share of all keys they are.
"""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass
from heapq import nlargest
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Final, TypeAlias

import msgspec

from vaylix_client._call import call_of, entries
from vaylix_client._commands.admin_commands import AdminCommands
from vaylix_client.tools._requests import pattern_of, retried, scan
from vaylix_protocol import ScanSizes

if TYPE_CHECKING:
    from vaylix_client._connection.steps import Steps

# The name, the bytes of name and value, and whether the key expires.
_Key: TypeAlias = tuple[str, int, bool]

_DECODE_KEYS: Final = msgspec.msgpack.Decoder(list[_Key]).decode
_CURSOR_END: Final = 2**53
_LEVEL: Final = re.compile(r"[^/:]*+[/:]")
_LEVELS: Final = re.compile(f"(?:{_LEVEL.pattern}){{0,3}}")
# Beyond this, all but the largest quarter are forgotten.
_GROUPS_MAX: Final = 40_000
_SHOWN_GROUPS_MAX: Final = 40
_NESTED_SHARE_MIN: Final = 0.01
_LARGEST_MAX: Final = 10


@dataclass(slots=True)
class UsageGroup:
    """The number of the keys that begin with `prefix`, and the bytes of their names and values.

    `Usage` forgets small groups to bound its memory. A group that it creates after that may lack
    earlier keys: `is_exact` is then false, and the figures are lower bounds.
    """

    prefix: str
    depth: int
    is_exact: bool = True
    keys: int = 0
    bytes: int = 0
    keys_without_expiry: int = 0
    bytes_without_expiry: int = 0

    @property
    def label(self) -> str:
        """The prefix, indented by two spaces per `depth`, with "(at least)" unless `is_exact`.

        Control characters are not escaped, so the caller must do that before it prints the label.
        """
        return (
            "  " * self.depth + (self.prefix or "(all keys)") + " (at least)" * (not self.is_exact)
        )


class Usage:
    """Counts the keys that begin with a prefix, and their bytes, in a tree of groups.

    Each of the first three `/` or `:` after the prefix ends the name of a group. For example,
    `shop/cart:7` counts in `shop/` and in `shop/cart:`.

    - `scanned`: the share of the keys that the figures cover; 1 when all pages are read.
    - `lacks`: a sentence for the user if the server reports no sizes and expiries; otherwise empty.
    - `largest`: name, bytes and whether it expires, of the largest keys.
    """

    def __init__(self, prefix: str = "") -> None:
        self.total = UsageGroup(prefix, 0)
        self.scanned = 0.0
        self.lacks = ""
        self.largest: list[_Key] = []
        self._cursor = 0
        self._groups: dict[str, UsageGroup] = {}
        self._is_exact = True

    def next_page(self) -> Steps[None]:
        """Return an operation, for `tools.run`, that adds the next page of keys to the figures.

        Repeat it until `scanned` is 1. If an operation is cancelled, the next operation reads the
        same page.
        """
        if self.scanned == 1:
            return
        prefix = self.total.prefix
        if not self._cursor:
            health = yield from retried(AdminCommands.health())
            if "scan_sizes" not in health.get("extensions", "").split(","):
                self.lacks = "A data engine reports no sizes and no expiries."
        if self.lacks:
            self._cursor, names = yield from scan(prefix, self._cursor)
            keys = [(name, 0, True) for name in names]
        else:
            page = yield from retried(call_of(ScanSizes(self._cursor, pattern_of(prefix)), entries))
            self._cursor = int(page["cursor"])
            keys = [key for key in _DECODE_KEYS(page["keys"]) if key[0].startswith(prefix)]
            self.largest = nlargest(_LARGEST_MAX, self.largest + keys, key=itemgetter(1))
        self._add(keys)
        self.scanned = min(0.99, self._cursor / _CURSOR_END) if self._cursor else 1.0

    def share(self, group: UsageGroup) -> float:
        """Return the group's fraction, from 0 to 1, of all bytes counted so far.

        If the server reports no sizes, return its fraction of all keys counted so far.
        """
        if self.total.bytes:
            return group.bytes / self.total.bytes
        return group.keys / max(1, self.total.keys)

    def tree(self) -> list[UsageGroup]:
        """Return the total and the largest groups, in the order in which a tree shows them.

        Each group is followed by its subgroups. Among siblings, the largest comes first.
        """
        paths: dict[str, tuple[int, ...]] = {}
        for rank, group in enumerate(self._largest_groups(_SHOWN_GROUPS_MAX, _NESTED_SHARE_MIN)):
            parent = max(filter(group.prefix.startswith, paths), key=len, default="")
            paths[group.prefix] = (*paths.get(parent, ()), rank)
        return [self.total, *(self._groups[name] for name in sorted(paths, key=paths.__getitem__))]

    def _largest_groups(self, count: int, nested_share_min: float = 0) -> list[UsageGroup]:
        """Return groups by size. The sort is stable, so each comes before those below it."""
        groups = self._groups.values()
        shown = [each for each in groups if each.depth == 1 or self.share(each) >= nested_share_min]
        return sorted(shown, key=attrgetter("keys" if self.lacks else "bytes"), reverse=True)[
            :count
        ]

    def _add(self, keys: list[_Key]) -> None:
        start = len(self.total.prefix)
        by_path: defaultdict[str, list[_Key]] = defaultdict(list)
        for key in keys:
            levels = _LEVELS.match(key[0], start)
            assert levels is not None
            by_path[levels[0]].append(key)
        for path, members in by_path.items():
            groups = [self.total]
            for level in _LEVEL.findall(path):
                name = groups[-1].prefix + level
                if name not in self._groups:
                    self._groups[name] = UsageGroup(name, len(groups), self._is_exact)
                groups.append(self._groups[name])
            sizes = sum([size for _, size, _ in members])
            lasting = [size for _, size, expires in members if not expires]
            for group in groups:
                group.keys += len(members)
                group.bytes += sizes
                group.keys_without_expiry += len(lasting)
                group.bytes_without_expiry += sum(lasting)
        if len(self._groups) > _GROUPS_MAX:
            self._groups = {each.prefix: each for each in self._largest_groups(_GROUPS_MAX // 4)}
            self._is_exact = False
