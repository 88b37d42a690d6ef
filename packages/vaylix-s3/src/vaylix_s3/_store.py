"""A `BackupStore` in a bucket. The library reads credentials and endpoint from `AWS_*`."""

from __future__ import annotations

import re
import threading
from contextlib import contextmanager, suppress
from datetime import timedelta
from itertools import chain
from queue import Queue
from typing import TYPE_CHECKING, Final

from obstore.exceptions import BaseError
from obstore.store import S3Store

from vaylix_server.interfaces import StoredFile

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


# The smallest part, and the most parts, that S3 allows in a multipart upload.
PART_BYTES: Final = 5 * 1024 * 1024
PARTS_MAX: Final = 10_000
_RETRIES: Final = 4
# No attempt begins later. Each may take 30 s, the timeout of the library.
_RETRY_TIMEOUT: Final = timedelta(seconds=45)


class BucketStore:
    """The files below a prefix of a bucket. Raises ValueError for an invalid `AWS_*` variable."""

    def __init__(self, bucket: str, prefix: str) -> None:
        try:
            self._store = S3Store(
                bucket,
                prefix=prefix or None,
                # Not every store that speaks S3 has DeleteObjects.
                disable_bulk_delete=True,
                retry_config={"max_retries": _RETRIES, "retry_timeout": _RETRY_TIMEOUT},
            )
        except BaseError as error:
            raise ValueError(f"check the AWS_* variables: {_describe(error)}") from None

    def put(self, name: str, chunks: Iterable[bytes]) -> None:
        """Upload a small file in one request, and a large one part by part."""
        rest, head, size = iter(chunks), [], 0
        for chunk in rest:
            head.append(chunk)
            size += len(chunk)
            if size > PART_BYTES:
                # Emptied as it is read, so that these chunks do not stay in memory.
                taken = (head.pop(0) for _ in range(len(head)))
                self._put_parts(name, chain(taken, rest))
                return
        with _as_os_errors():
            self._store.put(name, iter(head), use_multipart=False)

    def _put_parts(self, name: str, chunks: Iterator[bytes]) -> None:
        """Run a multipart upload in another thread, and feed it from this one.

        The library would read `chunks` inside its runtime, where any use of a store panics.
        """
        # A boolean is the last item: whether the file is complete.
        queue: Queue[bytes | bool] = Queue(1)
        failures: list[BaseException] = []

        def upload() -> None:
            received = _receive(queue)
            try:
                with _as_os_errors():
                    self._store.put(name, received, chunk_size=PART_BYTES, max_concurrency=1)
            except BaseException as error:  # noqa: BLE001 - raised in the calling thread
                failures.append(error)
                with suppress(InterruptedError):
                    for _ in received:
                        pass

        thread = threading.Thread(target=upload, name="vaylix-s3-upload", daemon=True)
        thread.start()
        is_complete, size = False, 0
        try:
            for chunk in chunks:
                size += len(chunk)
                if failures:
                    break
                if size > PART_BYTES * PARTS_MAX:
                    raise OSError(f"S3: {name} needs more than {PARTS_MAX} parts; use a directory")
                queue.put(chunk)
            else:
                is_complete = True
        finally:
            queue.put(is_complete)
            thread.join()
        if failures:
            raise failures[0]

    def get(self, name: str) -> Iterator[bytes]:
        """Yield the content of a file."""
        with _as_os_errors():
            result = self._store.get(name)
            size, version = result.meta["size"], result.meta["e_tag"]
            if size <= PART_BYTES:
                yield bytes(result.bytes())
                return
            del result
            # The timeout covers a whole response, so a slow reader needs a request for each part.
            for start in range(0, size, PART_BYTES):
                span = (start, min(size, start + PART_BYTES))
                part = self._store.get(name, options={"range": span, "if_match": version})
                yield bytes(part.bytes())

    def list(self, prefix: str) -> Iterator[StoredFile]:
        """Yield the files in a folder and below it; the library follows the pages."""
        with _as_os_errors():
            for page in self._store.list(prefix or None, chunk_size=1000):
                for found in page:
                    modified_ms = round(found["last_modified"].timestamp() * 1000)
                    yield StoredFile(found["path"], found["size"], modified_ms)

    def delete(self, name: str) -> None:
        """Remove a file."""
        with suppress(FileNotFoundError), _as_os_errors():
            self._store.delete(name)


def _receive(queue: Queue[bytes | bool]) -> Iterator[bytes]:
    while not isinstance(item := queue.get(), bool):
        yield item
    if not item:
        # The library then aborts the upload.
        raise InterruptedError


@contextmanager
def _as_os_errors() -> Iterator[None]:
    try:
        yield
    except (BaseError, OSError, ValueError) as error:
        text = _describe(error)
        is_absent = isinstance(error, FileNotFoundError) and "NoSuchBucket" not in text
        raise (FileNotFoundError if is_absent else OSError)(f"S3: {text}") from None


def _describe(error: Exception) -> str:
    """Return one line without the body of the response, which may repeat credentials."""
    text, _, details = str(error).partition("\n\nDebug source:")
    summary = " ".join(text.partition("<")[0].split()).rstrip(": ")
    # The summary of a network error lacks its cause.
    causes = re.findall(r"<(?:Code|Message)>([^<]*)<", text)
    causes = causes or re.findall(
        r'(?:message: "|\b(?=TimedOut|InvalidCertificate))([\w ]+)', details
    )
    return ": ".join([summary, *dict.fromkeys(causes)])
