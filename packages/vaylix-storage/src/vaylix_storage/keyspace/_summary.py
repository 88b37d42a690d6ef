"""Summaries of many keys, from which tags and changes follow. `native/summary.pxi` does the same.

The keys of a prefix are divided into `GROUP_COUNT` groups by their CRC-32. The digest of a group
covers key, revision and expiry of its live entries, so a reader that has a digest has its items.
A digest is the same on every node. It detects changes, and is not cryptographic.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from zlib import crc32

if TYPE_CHECKING:
    from collections.abc import Callable

    _Stamp = Callable[[bytes, int], tuple[int, int] | None]

__all__ = ["GROUP_COUNT", "compare_groups", "summarize"]

GROUP_COUNT: Final = 1024

_MASK: Final = 2**64 - 1
# Those of SplitMix64.
_FIRST_FACTOR: Final = 0xBF58476D1CE4E5B9
_SECOND_FACTOR: Final = 0x94D049BB133111EB


def summarize(stamp_of: _Stamp, keys: list[bytes], now_ms: int) -> tuple[int, int, int]:
    """See `Table.summarize`."""
    stamps = [stamp for key in keys if (stamp := stamp_of(key, now_ms)) is not None]
    expiries = [expires_at_ms for _, expires_at_ms in stamps if expires_at_ms]
    return max(stamps, default=(0, 0))[0], len(stamps), min(expiries, default=0)


def compare_groups(
    stamp_of: _Stamp, keys: list[bytes], now_ms: int, known: set[int]
) -> tuple[int, int, set[int], dict[int, list[bytes]]]:
    """See `Table.compare_groups`."""
    digests = [0] * GROUP_COUNT
    members: list[list[bytes]] = [[] for _ in range(GROUP_COUNT)]
    highest = 0
    for key in keys:
        stamp = stamp_of(key, now_ms)
        if stamp is not None:
            checksum = crc32(key)
            mixed = ((checksum * _FIRST_FACTOR + stamp[0]) * _SECOND_FACTOR + stamp[1]) & _MASK
            mixed = (mixed ^ mixed >> 30) * _FIRST_FACTOR & _MASK
            mixed = (mixed ^ mixed >> 27) * _SECOND_FACTOR & _MASK
            digests[checksum % GROUP_COUNT] += mixed ^ mixed >> 31
            members[checksum % GROUP_COUNT].append(key)
            if stamp[0] > highest:  # noqa: PLR1730 - a call of `max` would be slower.
                highest = stamp[0]
    groups = {
        digest & _MASK: group for digest, group in zip(digests, members, strict=True) if group
    }
    unknown = {digest: group for digest, group in groups.items() if digest not in known}
    return highest, sum(map(len, members)), known - groups.keys(), unknown
