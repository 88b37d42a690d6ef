"""Commands on a copy of a few keys, and the ATOMIC that makes their effects real."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_resp._commands._entries import Entries, Entry, content_of
from vaylix_resp._wire.values import Error

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from vaylix_resp._commands._table import DataCommand
    from vaylix_resp._wire.values import Value

# Compiled code need not look up a name that is final, and calls faster without keywords.
_GUARD: Final[type[vtp.RevisionGuard]] = vtp.RevisionGuard
_EXPIRE: Final[type[vtp.ExpireMs]] = vtp.ExpireMs
_SET_TYPED: Final[type[vtp.SetTyped]] = vtp.SetTyped
_IS_ABSOLUTE: Final = True


class Excerpt:
    """The items of a READ, on which commands run in turn while the time stands at `now_ms`."""

    def __init__(
        self, items: Iterable[vtp.Item], now_ms: int, value_bytes_max: int = vtp.VALUE_BYTES_MAX
    ) -> None:
        self.now_ms = now_ms
        self.value_bytes_max = value_bytes_max
        self._stored = {item.key: item for item in items}
        current: dict[bytes, Entry | None] = {}
        for key, item in self._stored.items():
            value = item.value
            current[key] = (
                None if value is None else Entry(content_of(value, item.kind), item.expires_at_ms)
            )
        self.entries = Entries(current, now_ms, value_bytes_max)
        # Whether the audit log must learn which keys each command or script has changed.
        self.is_audited = False

    @property
    def written_bytes(self) -> int:
        """The size of the values that the commands have stored."""
        return self.entries.written_bytes

    def evaluate(self, command: DataCommand, arguments: Sequence[bytes]) -> Value:
        """Return the reply to a command on keys of the excerpt. An `Error` has changed nothing."""
        try:
            return command.evaluate(self.entries, arguments)
        except Error as error:
            return error.with_traceback(None)

    def holds(self, guard: vtp.RevisionGuard) -> bool:
        """Return whether a watched key is unchanged, in the store and by the commands so far."""
        self.entries.get(guard.key)
        item = self._stored[guard.key]
        return (
            guard.key not in self.entries.changed
            and item.revision == guard.revision
            and item.expires_at_ms == guard.expires_at_ms
        )

    def guards(self) -> tuple[vtp.RevisionGuard, ...]:
        """Return a guard on revision and expiry of each stored entry that a command has read."""
        guards, observed = [], self.entries.observed
        for key, item in self._stored.items():
            if key in observed:
                guards.append(_GUARD(key, item.revision, item.expires_at_ms))
        return tuple(guards)

    def writes(self, keys_max: int, *, for_undo: bool = False) -> tuple[vtp.AtomicPart, ...]:
        """Return the changes: renames, DELs and MSETs of up to `keys_max` keys, hashes, expiries.

        A key whose expiry is all that changed is not written, and so keeps revision and version.
        With `for_undo`, a rename is logged as such, which the memory limit allows, too. A key that
        was changed before its deletion is then written, and deleted at the end.
        """
        entries = self.entries
        renames, moved = self._renames() if for_undo else ([], {})
        deleted: list[bytes] = []
        deleted_last: list[bytes] = []
        pairs: list[tuple[bytes, bytes]] = []
        parts: list[vtp.AtomicPart] = []
        for key in sorted(entries.changed.union(moved)):
            entry, item = entries.current[key], moved.get(key, self._stored[key])
            is_written = key in entries.replaced
            if entry is None and key in entries.last.by_key and for_undo:
                entry, is_written = entries.last.by_key[key]
                deleted_last.append(key)
            if entry is None:
                is_needed = self.is_audited or key not in entries.observed
                if item is not None and (item.value is not None or is_needed):
                    deleted.append(key)
                continue
            is_moved = key in moved and self._has_content(item, entry)
            if is_moved and item is not None and item.expires_at_ms == entry.expires_at_ms:
                continue
            is_written = is_written and not is_moved
            if is_written:
                if entry.kind:
                    parts.append(_SET_TYPED(key, entry.value, entry.kind, entry.expires_at_ms))
                    continue
                pairs.append((key, entry.value))
            if entry.expires_at_ms:
                parts.append(_EXPIRE(key, entry.expires_at_ms, _IS_ABSOLUTE))
            elif not is_written:
                parts.append(vtp.Persist(key))
        return (
            *renames,
            *_deletions(deleted, keys_max),
            *[vtp.MSet(tuple(pairs[i : i + keys_max])) for i in range(0, len(pairs), keys_max)],
            *parts,
            *_deletions(deleted_last, keys_max),
        )

    def _renames(self) -> tuple[list[vtp.AtomicPart], dict[bytes, vtp.Item | None]]:
        """Return the renames of stored items, and the item that each of their keys has then."""
        renames: list[vtp.AtomicPart] = []
        moved: dict[bytes, vtp.Item | None] = {}
        for source, destination in self.entries.moves:
            item = moved.get(source, self._stored[source])
            if item is not None and item.value is not None:
                renames.append(vtp.Rename(source, destination))
                moved[source], moved[destination] = None, item
        return renames, moved

    def _has_content(self, item: vtp.Item | None, entry: Entry) -> bool:
        """Return whether a guard ensures that a stored item has the content of an entry."""
        if item is None or item.key not in self.entries.observed:
            return False
        return item.kind == entry.kind and item.value == entry.value


def _deletions(keys: list[bytes], keys_max: int) -> list[vtp.Del]:
    return [vtp.Del(tuple(keys[i : i + keys_max])) for i in range(0, len(keys), keys_max)]
