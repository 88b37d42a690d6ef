"""Stores the entries of a source, one window after the other.

The keys of a window are read first, and compared. Unless the import replaces, each write is
guarded by the absence of its keys. So a concurrent write is never overwritten: the batch fails,
and its keys are compared again.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from vaylix_client._transfer.entries import largest_of, shown_key
from vaylix_client.errors import ConflictError, QuotaExceededError
from vaylix_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from vaylix_client._transfer.entries import Entry, Source
    from vaylix_client._transfer.server import Server


_WINDOW_KEYS: Final = 4096
_WINDOW_BYTES: Final = 4 * 1024 * 1024
# Redis before 7 and Vaylix before 0.11 tell a lifetime only, so their expiry is inexact.
_EXPIRY_TOLERANCE_MS: Final = 2000


@dataclass
class Tally:
    """The number of keys by their outcome. `conflicts` exist with another value."""

    written: int = 0
    unchanged: int = 0
    other_expiry: int = 0
    conflicts: int = 0
    expired: int = 0
    is_exact: bool = True
    """False if the import ended with writes under way, which may have been applied."""


class Importer:
    """One import. `on_conflict` is `fail`, `skip` or `replace`."""

    def __init__(self, server: Server, source: Source, on_conflict: str, *, is_dry: bool) -> None:
        self._server = server
        self._source = source
        self._on_conflict = on_conflict
        self._is_dry = is_dry
        self._first_conflict: ConflictError | None = None
        self.tally = Tally()

    def run(self, advance: Callable[[int], None]) -> None:
        """Import all entries, and tell `advance` the size of each window. Raise `ClientError`.

        A dry run counts all conflicts before it fails.
        """
        self._check_sizes(self._source.largest)
        for window in _windows(self._source.entries):
            if not self._source.largest:
                self._check_sizes(largest_of(window))
            self._store(window)
            advance(len(window))
        if self._first_conflict is not None:
            raise self._first_conflict

    def _check_sizes(self, entries: Sequence[Entry]) -> None:
        for entry in dict.fromkeys(entries):
            if (why := self._server.refusal_of(entry)) is not None:
                raise QuotaExceededError.of(
                    ErrorCode.QUOTA_EXCEEDED, f"{self._place(entry)}: {why}"
                )

    def _store(self, entries: list[Entry]) -> None:
        overwrites = self._on_conflict == "replace"
        while entries := self._to_write(entries):
            if self._is_dry:
                self.tally.written += len(entries)
                return
            rejected: list[Entry] = []
            self.tally.is_exact = False
            for batch, is_written in self._server.write(entries, overwrites=overwrites):
                if is_written:
                    self.tally.written += len(batch)
                else:
                    rejected += batch
            entries, self.tally.is_exact = rejected, True

    def _to_write(self, entries: list[Entry]) -> list[Entry]:
        """Return the entries that must be written, and count the others."""
        server, tally, wanted = self._server, self.tally, []
        for entry, item in zip(entries, server.read([each.key for each in entries]), strict=True):
            if 0 < entry.expires_at_ms <= server.now_ms:
                tally.expired += 1
            elif item.value is None:
                wanted.append(entry)
            elif item.value != entry.value:
                tally.conflicts += 1
                if self._on_conflict == "replace":
                    wanted.append(entry)
                elif self._on_conflict == "fail":
                    self._fail(entry)
            elif self._on_conflict == "replace" and item.expires_at_ms != entry.expires_at_ms:
                wanted.append(entry)
            elif abs(item.expires_at_ms - entry.expires_at_ms) > _EXPIRY_TOLERANCE_MS:
                tally.other_expiry += 1
            else:
                tally.unchanged += 1
        return wanted

    def _fail(self, entry: Entry) -> None:
        self._first_conflict = self._first_conflict or ConflictError.of(
            ErrorCode.CHECK_FAILED,
            f"{self._place(entry)}: the key exists with another value; "
            "use --on-conflict skip or replace, or another --prefix",
        )
        if not self._is_dry:
            raise self._first_conflict

    def _place(self, entry: Entry) -> str:
        line = f", line {entry.line}" if entry.line else ""
        return f"{self._source.name}{line}, key {shown_key(entry.key)}"


def _windows(entries: Iterable[Entry]) -> Iterator[list[Entry]]:
    # By key, since SCAN of Redis can return a key twice.
    window: dict[bytes, Entry] = {}
    size = 0
    for entry in entries:
        window[entry.key] = entry
        size += len(entry.value)
        if len(window) == _WINDOW_KEYS or size >= _WINDOW_BYTES:
            yield list(window.values())
            window, size = {}, 0
    if window:
        yield list(window.values())
