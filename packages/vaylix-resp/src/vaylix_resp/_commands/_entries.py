"""The entries of an excerpt, and what commands have read and changed of them."""

from __future__ import annotations

from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_resp._wire.values import error_of


class Entry:
    """A value, and the Unix time at which it expires; 0 means never."""

    __slots__ = ("expires_at_ms", "value")

    def __init__(self, value: bytes, expires_at_ms: int) -> None:
        self.value = value
        self.expires_at_ms = expires_at_ms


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
        # Of the values of the keys in `replaced`.
        self.written_bytes = 0

    def get(self, key: bytes) -> Entry | None:
        """Return the entry of a key, None if it is absent."""
        if key not in self.replaced:
            self.observed.add(key)
        return self.current[key]

    def value(self, key: bytes) -> bytes | None:
        """Return the value of a key, None if it is absent."""
        entry = self.get(key)
        return None if entry is None else entry.value

    def put(self, key: bytes, value: bytes, expires_at_ms: int = 0) -> None:
        """Write a value. With an expiry that has passed, the key is deleted."""
        self.check_size(len(value))
        self._replace(
            key, None if 0 < expires_at_ms <= self.now_ms else Entry(value, expires_at_ms)
        )

    def update(self, key: bytes, value: bytes) -> None:
        """Write a value and keep the expiry."""
        entry = self.get(key)
        self.put(key, value, 0 if entry is None else entry.expires_at_ms)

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
            self.current[key] = Entry(entry.value, expires_at_ms)
            self.changed.add(key)

    def persist(self, key: bytes) -> bool:
        """Drop the expiry of a key; return whether it had one."""
        entry = self.get(key)
        if entry is None or not entry.expires_at_ms:
            return False
        self.current[key] = Entry(entry.value, 0)
        self.changed.add(key)
        return True

    def check_size(self, value_bytes: int) -> None:
        """Raise `Error` if a value of this size may not be stored."""
        if value_bytes > self.value_bytes_max:
            code = ErrorCode.QUOTA_EXCEEDED
            why = (
                f"string exceeds maximum allowed size: it would have {value_bytes} bytes, and "
                f"may have {self.value_bytes_max}; raise --max-value-bytes"
            )
            raise error_of(ErrorReply(code.code, code.title, why))

    def _replace(self, key: bytes, entry: Entry | None) -> None:
        if key in self.replaced and (previous := self.current[key]) is not None:
            self.written_bytes -= len(previous.value)
        if entry is not None:
            self.written_bytes += len(entry.value)
        self.current[key] = entry
        self.replaced.add(key)
        self.changed.add(key)
