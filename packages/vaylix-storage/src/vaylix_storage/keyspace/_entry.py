"""The entry of a key."""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias

import msgspec

from vaylix_storage.commands import KIND_MAX

# Revisions are exact as floats, and so in JSON and JavaScript.
REVISION_MAX: Final = 2**53 - 1


class Entry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The value of a key, its version, and its expiry.

    The version counts the writes of the key, from 1. The expiry is Unix time in ms, or 0 for never.

    It has exactly these three fields, which programs encode and unpack. `make_entry` makes one
    with a revision and a kind.

    It is a struct that the garbage collector does not track, since tuples would cause long pauses.
    A collection starts only when allocations outnumber releases, and an overwrite releases one
    entry for each that it allocates. So a million new tuples could pile up, and then be traversed
    in one go.
    """

    value: bytes
    version: Annotated[int, msgspec.Meta(ge=1)]
    expires_at_ms: Annotated[int, msgspec.Meta(ge=0)]

    @property
    def revision(self) -> int:
        """A number that rises with each new value of the key, even across a delete.

        It is 1 for a value that was written before `Keyspace.enable_revisions`.
        """
        return 1

    @property
    def kind(self) -> int:
        """The type of the value: 0 for a string, 1 for a hash."""
        return 0


class RevisedEntry(Entry, frozen=True):
    """An entry with a revision above 1. The default lets it decode the form of `Entry`, too."""

    revision: Annotated[int, msgspec.Meta(ge=1)] = 1


class TypedEntry(RevisedEntry, frozen=True):
    """An entry that is no string. The default lets it decode the forms of strings, too."""

    kind: Annotated[int, msgspec.Meta(ge=1, le=KIND_MAX)] = 0


def make_entry(
    value: bytes, version: int, expires_at_ms: int, revision: int, kind: int = 0
) -> Entry:
    """Return an `Entry` that also has a revision and a kind.

    With kind 0, a string, and revision 1, it equals `Entry(value, version, expires_at_ms)`.
    """
    if kind:
        return TypedEntry(value, version, expires_at_ms, revision, kind)
    if revision == 1:
        return Entry(value, version, expires_at_ms)
    return RevisedEntry(value, version, expires_at_ms, revision)


def is_dead(entry: Entry, now_ms: int) -> bool:
    """Return whether an entry has expired by `now_ms`."""
    return 0 < entry.expires_at_ms <= now_ms


Shard: TypeAlias = dict[bytes, Entry]
# The entries of a shard before they changed; None for keys that were not there.
Before: TypeAlias = dict[bytes, Entry | None]
