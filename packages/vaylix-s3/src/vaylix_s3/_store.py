"""A `BackupStore` in a bucket. The library reads credentials and endpoint from `AWS_*`."""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from datetime import timedelta
from itertools import chain
from pathlib import Path
from queue import Queue
from typing import TYPE_CHECKING, Final, cast

from obstore.exceptions import BaseError
from obstore.store import S3Store

from vaylix_s3._errors import as_os_errors, describe, may_concern_checksum
from vaylix_s3._variables import with_variable_hint
from vaylix_server.interfaces import StoredFile

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from obstore.store import ClientConfig, S3Config


# The smallest part, and the most parts, that S3 allows in a multipart upload.
PART_BYTES: Final = 5 * 1024 * 1024
PARTS_MAX: Final = 10_000
# Kept for a second attempt: the first part, and what is read before the store has refused it.
_REPEATABLE_BYTES: Final = 2 * PART_BYTES
_RETRIES: Final = 4
# No attempt begins later. Each may take 30 s, the timeout of the library.
_RETRY_TIMEOUT: Final = timedelta(seconds=45)
_CA_BUNDLE_BYTES_MAX: Final = 16 * 1024 * 1024
# The library ignores the variables of these options as soon as it is given a certificate.
_CLIENT_OPTIONS: Final = (
    *("allow_http", "allow_invalid_certificates", "default_content_type", "user_agent"),
    *("timeout", "connect_timeout", "read_timeout", "pool_idle_timeout", "pool_max_idle_per_host"),
    *("proxy_url", "proxy_ca_certificate", "proxy_excludes", "randomize_addresses"),
    *("http1_only", "http2_only", "http2_max_frame_size", "http2_keep_alive_interval"),
    *("http2_keep_alive_timeout", "http2_keep_alive_while_idle"),
)


class BucketStore:
    """The files below a prefix of a bucket. Raises ValueError for an invalid `AWS_*` variable."""

    def __init__(self, bucket: str, prefix: str) -> None:
        try:
            self._store = _client(bucket, prefix, {})
            algorithm = os.environ.get("AWS_CHECKSUM_ALGORITHM", "SHA256")
            with_checksum = _client(bucket, prefix, {"checksum_algorithm": algorithm})
        except BaseError as error:
            text = f"check the AWS_* variables: {describe(error)}"
            raise ValueError(with_variable_hint(text)) from None
        # Object Lock demands a checksum. Some stores refuse one, and some only in a multipart
        # upload. So each kind of upload has a preferred client, and changes it after a refusal.
        self._single = self._multipart = (with_checksum, self._store)

    def put(self, name: str, chunks: Iterable[bytes]) -> None:
        """Upload a small file in one request, and a large one part by part."""
        rest, head, size = iter(chunks), [], 0
        for chunk in rest:
            head.append(chunk)
            size += len(chunk)
            if size > PART_BYTES:
                # Emptied as it is read, so that these chunks do not stay in memory.
                taken = (head.pop(0) for _ in range(len(head)))
                self._put_large(name, chain(taken, rest))
                return
        preferred, other = self._single
        try:
            with as_os_errors():
                preferred.put(name, iter(head), use_multipart=False)
        except OSError as error:
            if not may_concern_checksum(error):
                raise
            with as_os_errors():
                other.put(name, iter(head), use_multipart=False)
            self._single = other, preferred

    def _put_large(self, name: str, chunks: Iterator[bytes]) -> None:
        """Upload in parts, and once more with the other client after an early refusal."""
        kept: list[bytes] = []

        def keeping() -> Iterator[bytes]:
            size = 0
            try:
                for chunk in chunks:
                    kept.append(chunk)
                    if size > _REPEATABLE_BYTES:
                        kept.clear()
                    size += len(chunk)
                    yield chunk
            except OSError:
                # The source has failed, so a second attempt would store a truncated file.
                kept.clear()
                raise

        preferred, other = self._multipart
        try:
            self._put_parts(preferred, name, keeping())
        except OSError as error:
            if not may_concern_checksum(error):
                raise
            self._multipart = other, preferred
            if not kept:
                raise
            self._put_parts(other, name, chain(kept, chunks))

    def _put_parts(self, client: S3Store, name: str, chunks: Iterator[bytes]) -> None:
        """Run a multipart upload in another thread, and feed it from this one.

        The library would read `chunks` inside its runtime, where any use of a store panics.
        """
        # A boolean is the last item: whether the file is complete.
        queue: Queue[bytes | bool] = Queue(1)
        failures: list[BaseException] = []

        def upload() -> None:
            received = _receive(queue)
            try:
                with as_os_errors():
                    client.put(name, received, chunk_size=PART_BYTES, max_concurrency=1)
            except BaseException as error:  # noqa: BLE001 - raised in the calling thread
                failures.append(error)
                with suppress(InterruptedError):
                    for _ in received:
                        pass

        thread = threading.Thread(target=upload, name="vaylix-s3-upload", daemon=True)
        thread.start()
        try:
            try:
                _send(queue, name, chunks, failures)
            finally:
                thread.join()
            if failures:
                raise failures[0]
        finally:
            # A traceback refers to this list, and that cycle would keep the parts in memory.
            failures.clear()

    def get(self, name: str) -> Iterator[bytes]:
        """Yield the content of a file."""
        with as_os_errors():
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

    def has_file(self, name: str) -> bool:
        """Return whether a file exists."""
        with suppress(FileNotFoundError), as_os_errors():
            self._store.head(name)
            return True
        return False

    def list(self, prefix: str) -> Iterator[StoredFile]:
        """Yield the files in a folder and below it; the library follows the pages."""
        with as_os_errors():
            for page in self._store.list(prefix or None, chunk_size=1000):
                for found in page:
                    modified_ms = round(found["last_modified"].timestamp() * 1000)
                    yield StoredFile(found["path"], found["size"], modified_ms)

    def delete(self, name: str) -> None:
        """Remove a file."""
        with suppress(FileNotFoundError), as_os_errors():
            self._store.delete(name)


def _client(bucket: str, prefix: str, config: S3Config) -> S3Store:
    def build(options: ClientConfig | None) -> S3Store:
        return S3Store(
            bucket,
            prefix=prefix or None,
            # Not every store that speaks S3 has DeleteObjects.
            config={**config, "disable_bulk_delete": True},
            client_options=options,
            retry_config={"max_retries": _RETRIES, "retry_timeout": _RETRY_TIMEOUT},
        )

    if bundle := os.environ.get("AWS_CA_BUNDLE"):
        variables = {name: os.environ.get(f"AWS_{name.upper()}") for name in _CLIENT_OPTIONS}
        options = {name: value for name, value in variables.items() if value is not None}
        # The variable may be meant for other programs, so an unusable file prevents no start.
        # If the store needs the file, the certificate error names the variable.
        with suppress(OSError, ValueError, BaseError):
            with Path(bundle).open("rb") as file:
                roots = file.read(_CA_BUNDLE_BYTES_MAX)
            return build(cast("ClientConfig", {**options, "root_certificate": roots}))
    return build(None)


def _send(
    queue: Queue[bytes | bool], name: str, chunks: Iterator[bytes], failures: list[BaseException]
) -> None:
    """Queue the chunks until the upload fails, and then whether those were all."""
    is_complete, size = False, 0
    try:
        for chunk in chunks:
            size += len(chunk)
            if failures:
                return
            if size > PART_BYTES * PARTS_MAX:
                raise OSError(f"S3: {name} needs more than {PARTS_MAX} parts; use a directory")
            queue.put(chunk)
        is_complete = True
    finally:
        queue.put(is_complete)


def _receive(queue: Queue[bytes | bool]) -> Iterator[bytes]:
    while not isinstance(item := queue.get(), bool):
        yield item
    if not item:
        # The library then aborts the upload.
        raise InterruptedError
