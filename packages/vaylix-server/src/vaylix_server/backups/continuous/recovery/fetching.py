"""How `vaylix backup` reads a store: with retries, and many files at once in bounded memory."""

from __future__ import annotations

import math
import random
import threading
import time
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import islice
from typing import TYPE_CHECKING, Final, TypeVar

from vaylix_server.backups.continuous.files import BackupFiles, StoreError

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Iterator

    from vaylix_server.backups.continuous.names import BackupKey, FileName
    from vaylix_server.interfaces import BackupStore, StoredFile


_T = TypeVar("_T")
THREADS: Final = 64
# More files than threads, so that one slow request does not stall the others.
AHEAD_FILES: Final = 256
AHEAD_BYTES: Final = 64 * 1024 * 1024
# A page of a listing in S3.
AHEAD_NAMES: Final = 1000
RETRY_SECONDS: Final = 300.0
# A store that has refused every connection is more often a wrong endpoint than an outage.
REFUSED_SECONDS: Final = 15.0
_PAUSE_SECONDS_MIN: Final = 0.25
_PAUSE_SECONDS_MAX: Final = 10.0
_NOTE_SECONDS: Final = 15.0


def concurrently(
    read: Callable[[FileName, int], _T], files: Iterable[tuple[FileName, int]]
) -> Iterator[tuple[FileName, int, Future[_T]]]:
    """Call `read` in threads, and yield each file with its size and its outcome, in order.

    The files that are read ahead have at most `AHEAD_BYTES`. A larger file is read alone.
    """
    pool = ThreadPoolExecutor(THREADS, "vaylix-fetch")
    ahead: deque[tuple[FileName, int, Future[_T]]] = deque()
    ahead_bytes = 0
    try:
        for file, size in files:
            while ahead and (len(ahead) == AHEAD_FILES or ahead_bytes + size > AHEAD_BYTES):
                ahead_bytes -= ahead[0][1]
                yield ahead.popleft()
            ahead.append((file, size, pool.submit(read, file, size)))
            ahead_bytes += size
        yield from ahead
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


class RetryingFiles(BackupFiles):
    """Retries a read that fails transiently, until it has made no progress for `RETRY_SECONDS`."""

    def __init__(self, store: BackupStore, key: BackupKey, note: Callable[[str], None]) -> None:
        super().__init__(store, key)
        self._note = note
        self._next_note_at = 0.0
        self._has_answered = False
        self._closed = threading.Event()
        # The monotonic time after which no read is retried.
        self.deadline = math.inf

    def close(self) -> None:
        """End the retries of all threads, which would delay the exit of the process."""
        self._closed.set()

    def list(self, prefix: str = "") -> Iterator[StoredFile]:
        """Yield all files of a folder. A listing has no order, so a retry yields some again.

        A thread requests the next two pages while the caller checks the names of this one.
        """
        listing, pool = self._list(prefix), ThreadPoolExecutor(1, "vaylix-list")

        def next_page() -> tuple[StoredFile, ...]:
            return tuple(islice(listing, AHEAD_NAMES))

        try:
            # With a single task, the thread would wait for the GIL before each request.
            ahead = deque([pool.submit(next_page), pool.submit(next_page)])
            while page := ahead.popleft().result():
                ahead.append(pool.submit(next_page))
                yield from page
        finally:
            pool.shutdown(wait=False, cancel_futures=True)

    def _list(self, prefix: str) -> Iterator[StoredFile]:
        failed_at, furthest = None, 0
        while True:
            try:
                for count, stored in enumerate(super().list(prefix), 1):
                    if count > furthest:
                        failed_at, furthest, self._has_answered = None, count, True
                    yield stored
            except StoreError as error:
                self._back_off(error, failed_at := failed_at or time.monotonic())
            else:
                return

    def download(self, file: FileName) -> Generator[bytes]:
        """Yield the content of a file. A retry skips the bytes that were yielded."""
        failed_at, yielded = None, 0
        while True:
            end = 0
            try:
                for chunk in super().download(file):
                    if (end := end + len(chunk)) > yielded:
                        yield chunk[yielded - end :]
                        failed_at, yielded = None, end
            except StoreError as error:
                self._back_off(error, failed_at := failed_at or time.monotonic())
            else:
                return

    def _back_off(self, error: StoreError, failed_at: float) -> None:
        """Wait for the next attempt, or raise the error."""
        now = time.monotonic()
        is_absent = isinstance(error.__cause__, ConnectionRefusedError) and not self._has_answered
        left = (
            min(failed_at + (REFUSED_SECONDS if is_absent else RETRY_SECONDS), self.deadline) - now
        )
        if error.is_permanent or left <= 0 or self._closed.is_set():
            raise error
        if now >= self._next_note_at:
            self._next_note_at = now + _NOTE_SECONDS
            self._note(f"{error.reason}; retrying for up to {left:.0f} s")
        pause = min(max(now - failed_at, _PAUSE_SECONDS_MIN), _PAUSE_SECONDS_MAX)
        if self._closed.wait(random.uniform(pause / 2, pause)):  # noqa: S311 - jitter
            raise error
