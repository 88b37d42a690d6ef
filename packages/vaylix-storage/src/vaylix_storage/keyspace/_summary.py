"""Summaries of many keys, from which tags and changes follow. `native/summary.pxi` does the same.

The keys of a prefix are divided into `GROUP_COUNT` groups by their CRC-32. The digest of a group
covers key, revision and expiry of its live entries, so a reader that has a digest has its items.
A digest is the same on every node. It detects changes, and is not cryptographic.

Both loops look entries up themselves: calls of `Table.stamp` would take most of their time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from zlib import crc32

from vaylix_storage.keyspace._table import SHARD_SHIFT

if TYPE_CHECKING:
    from vaylix_storage.keyspace._entry import Shard


GROUP_COUNT: Final = 1024

_MASK: Final = 2**64 - 1
# Those of SplitMix64.
_FIRST_FACTOR: Final = 0xBF58476D1CE4E5B9
_SECOND_FACTOR: Final = 0x94D049BB133111EB


def summarize(shards: list[Shard], keys: list[bytes], now_ms: int) -> tuple[int, int, int]:
    """See `Table.summarize`."""
    live = [
        entry
        for key in keys
        if (entry := shards[crc32(key) >> SHARD_SHIFT].get(key)) is not None
        and not 0 < entry.expires_at_ms <= now_ms
    ]
    expiries = filter(None, [entry.expires_at_ms for entry in live])
    return max([entry.revision for entry in live], default=0), len(live), min(expiries, default=0)


def compare_groups(
    shards: list[Shard], keys: list[bytes], now_ms: int, known: set[int]
) -> tuple[int, int, set[int], dict[int, list[bytes]]]:
    """See `Table.compare_groups`."""
    digests = [0] * GROUP_COUNT
    members: list[list[bytes]] = [[] for _ in range(GROUP_COUNT)]
    highest = 0
    for key in keys:
        checksum = crc32(key)
        entry = shards[checksum >> SHARD_SHIFT].get(key)
        if entry is not None and not 0 < entry.expires_at_ms <= now_ms:
            revision, number = entry.revision, checksum % GROUP_COUNT
            mixed = (checksum * _FIRST_FACTOR + revision) * _SECOND_FACTOR + entry.expires_at_ms
            mixed &= _MASK
            mixed = (mixed ^ mixed >> 30) * _FIRST_FACTOR & _MASK
            mixed = (mixed ^ mixed >> 27) * _SECOND_FACTOR & _MASK
            digests[number] += mixed ^ mixed >> 31
            members[number].append(key)
            if revision > highest:  # noqa: PLR1730 - a call of `max` would be slower.
                highest = revision
    groups = {
        digest & _MASK: group for digest, group in zip(digests, members, strict=True) if group
    }
    unknown = {digest: group for digest, group in groups.items() if digest not in known}
    return highest, sum(map(len, members)), known - groups.keys(), unknown
