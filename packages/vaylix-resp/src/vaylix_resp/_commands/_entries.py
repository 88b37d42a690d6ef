"""The entries of an excerpt, and what commands have read and changed of them."""

from __future__ import annotations

from typing import Final

from vaylix_protocol import ErrorCode
from vaylix_protocol.hashes import KIND
from vaylix_resp._commands._hash import Hash, hash_of
from vaylix_resp._wire.values import WRONG_TYPE, Error, error_of

# Redis's name for each kind of entry.
TYPE_NAMES: Final = {0: "string", KIND: "hash"}
_NO_FIELDS: Final = hash_of(None)
LAST_BYTES_MAX: Final = 1024**2


def content_of(value: bytes, kind: int) -> bytes | Hash:
    """Return a stored value in the form that commands work on."""
    return hash_of(value) if kind == KIND else value


class Entry:
    """A string or a hash, and the Unix time at which it expires; 0 means never."""

    __slots__ = ("content", "expires_at_ms", "kind", "size")

    def __init__(self, content: bytes | Hash, expires_at_ms: int) -> None:
        self.content = content
        self.expires_at_ms = expires_at_ms
        self.kind: int = 0 if isinstance(content, bytes) else KIND
        # An upper bound of `len(value)`, so that a hash is not encoded after each command.
        self.size: int = len(content) if isinstance(content, bytes) else content.size

    @property
    def value(self) -> bytes:
        """The stored form of the content."""
        content = self.content
        return content if isinstance(content, bytes) else content.value


class LastEntries:
    """Keys that were changed and then deleted. An undo needs their last entries in the log."""

    def __init__(self) -> None:
        # With whether the value is new, or else only the expiry.
        self.by_key: dict[bytes, tuple[Entry, bool]] = {}
        self._size_bytes = 0

    def keep(self, key: bytes, entry: Entry, *, is_written: bool) -> None:
        """Keep the entry of a key that is deleted now, if there is room."""
        self.forget(key)
        if self._size_bytes + entry.size <= LAST_BYTES_MAX:
            self.by_key[key] = entry, is_written
            self._size_bytes += entry.size

    def forget(self, key: bytes) -> None:
        """Drop the entry of a key, if there is one."""
        if key in self.by_key:
            self._size_bytes -= self.by_key.pop(key)[0].size


class Entries:
    """What commands work on. A command that raises `Error` has changed nothing before."""

    def __init__(
        self, current: dict[bytes, Entry | None], now_ms: int, value_bytes_max: int
    ) -> None:
        self.current = current
        self.now_ms = now_ms
        self.value_bytes_max = value_bytes_max
        # Keys on whose stored entry a result depends.
        self.observed: set[bytes] = set()
        # Keys that were written or deleted; `changed` also has those with a new expiry.
        self.replaced: set[bytes] = set()
        self.changed: set[bytes] = set()
        self._recently_changed: set[bytes] = set()
        # The source and destination of each rename, in order. The result does not depend on them.
        self.moves: list[tuple[bytes, bytes]] = []
        self.last = LastEntries()
        # Of the values of the keys in `replaced`.
        self.written_bytes = 0

    def get(self, key: bytes) -> Entry | None:
        """Return the entry of a key, None if it is absent."""
        if key not in self.replaced:
            self.observed.add(key)
        return self.current[key]

    def value(self, key: bytes) -> bytes | None:
        """Return the string of a key, None if it is absent; raises `Error` for a hash."""
        entry = self.get(key)
        if entry is not None and entry.kind:
            raise Error(WRONG_TYPE)
        return None if entry is None else entry.value

    def hash(self, key: bytes) -> Hash:
        """Return the hash of a key, an empty one if it is absent; raises `Error` for a string."""
        entry = self.get(key)
        content = _NO_FIELDS if entry is None else entry.content
        if isinstance(content, bytes):
            raise Error(WRONG_TYPE)
        return content

    def put(self, key: bytes, content: bytes | Hash, expires_at_ms: int = 0) -> None:
        """Write a value. With an expiry that has passed, the key is deleted."""
        entry = Entry(content, expires_at_ms)
        if entry.size > self.value_bytes_max:
            self.check_size(len(entry.value), entry.kind)
        self._replace(key, None if 0 < expires_at_ms <= self.now_ms else entry)

    def update(self, key: bytes, content: bytes | Hash) -> None:
        """Write a value and keep the expiry."""
        entry = self.get(key)
        self.put(key, content, 0 if entry is None else entry.expires_at_ms)

    def set_fields(self, key: bytes, fields: dict[bytes, bytes]) -> int:
        """Write fields of a hash and keep its expiry; return how many are new."""
        updated, gained = self.hash(key).with_fields(fields, self.value_bytes_max)
        self.update(key, updated)
        return gained

    def delete(self, key: bytes) -> bool:
        """Delete a key; return whether it existed."""
        if self.get(key) is None:
            return False
        self._replace(key, None)
        return True

    def expire(self, key: bytes, expires_at_ms: int) -> None:
        """Change the expiry of a key that exists. A time that has passed deletes it."""
        entry = self.get(key)
        assert entry is not None
        if expires_at_ms <= self.now_ms:
            self._replace(key, None)
        else:
            self._change(key, Entry(entry.content, expires_at_ms))

    def persist(self, key: bytes) -> bool:
        """Drop the expiry of a key; return whether it had one."""
        entry = self.get(key)
        if entry is None or not entry.expires_at_ms:
            return False
        self._change(key, Entry(entry.content, 0))
        return True

    def take_changed(self) -> set[bytes]:
        """Return the keys that have changed since the last call."""
        keys, self._recently_changed = self._recently_changed, set()
        return keys

    def check_size(self, value_bytes: int, kind: int = 0) -> None:
        """Raise `Error` if a value of this size may not be stored."""
        if value_bytes > self.value_bytes_max:
            why = (
                f"{TYPE_NAMES[kind]} exceeds maximum allowed size: it would have {value_bytes} "
                f"bytes, and may have {self.value_bytes_max}; raise --max-value-bytes"
            )
            raise error_of(ErrorCode.QUOTA_EXCEEDED.reply(why))

    def _replace(self, key: bytes, entry: Entry | None) -> None:
        if key in self.changed and (previous := self.current[key]) is not None:
            is_written = key in self.replaced
            if is_written:
                self.written_bytes -= previous.size
            if entry is None:
                self.last.keep(key, previous, is_written=is_written)
        if entry is not None:
            self.written_bytes += entry.size
        self.replaced.add(key)
        self._change(key, entry)

    def _change(self, key: bytes, entry: Entry | None) -> None:
        self.current[key] = entry
        self.changed.add(key)
        self._recently_changed.add(key)
