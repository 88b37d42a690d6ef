"""Downloads and uploads of dumps, a part for each call.

All calls of a transfer must use one connection; the server refuses the rest after a reconnect. A
server without the extensions gets one call with the whole dump, which limits its size.
"""

from __future__ import annotations

import io
import os
import re
from contextlib import ExitStack
from hashlib import sha256
from typing import TYPE_CHECKING, BinaryIO, Final, TypeAlias, TypeVar

from vaylix_client import _call as reply
from vaylix_client._base.local_paths import local_path
from vaylix_client._base.named_files import GZIP_ERRORS, bad_gzip, open_named
from vaylix_client._call import Call, call_of
from vaylix_client._connection.steps import Pause, send
from vaylix_client.errors import (
    InvalidCallError,
    RateLimitedError,
    server_error,
    unusable_file,
)
from vaylix_protocol import (
    Backup,
    DumpDownload,
    DumpUpload,
    ErrorCode,
    Restore,
    RestoreCheck,
    error_reply,
)
from vaylix_protocol.text_files import text_stream

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from _typeshed import WriteableBuffer

    from vaylix_client._connection.steps import Runtime, Steps
    from vaylix_protocol import BackupVerify, Reply


T = TypeVar("T")
DumpFile: TypeAlias = str | os.PathLike[str] | BinaryIO

BLOCK_BYTES: Final = 1000 * 1024
# Added to the timeout of the call in which the server sorts all keys, or restores them.
_WHOLE_DUMP_SECONDS: Final = 3600.0
# The first bytes of gzip, Zstandard, xz, zip and bzip2. They only choose the message.
_COMPRESSED: Final = rb"\x1f\x8b|\x28\xb5\x2f\xfd|\xfd7zXZ|PK\x03\x04|BZh\d1AY&SY"


def download_to(runtime: Runtime, file: DumpFile) -> Steps[None]:
    """Write a dump to an open file, or to a path, which gets it only as a whole."""
    with ExitStack() as stack:
        if isinstance(file, str | os.PathLike):
            file = stack.enter_context(open_named(local_path(file, "the dump"), "wb"))
        out = file

        def write(data: bytes) -> None:
            # An unbuffered file may take only a part.
            while data:
                data = data[out.write(data) :]

        yield from download(runtime, write, lambda _done, _total: None)
        out.flush()


def restore_from(runtime: Runtime, file: DumpFile, *, check: bool) -> Steps[int]:
    """Restore or check the dump in an open file, or at a path."""
    with ExitStack() as stack:
        if isinstance(file, str | os.PathLike):
            file = stack.enter_context(open_named(local_path(file, "the dump"), "rb"))
        blocks = text_blocks(file, "the dump")
        return (yield from upload(runtime, blocks, RestoreCheck if check else Restore, reply.count))


def download(
    runtime: Runtime, write: Callable[[bytes], None], progress: Callable[[int, int | None], None]
) -> Steps[None]:
    """Pass a dump to `write`; its end only after the check.

    `progress` gets the keys done and due. A data engine knows the latter only at the end.
    """
    part = yield from _begin(runtime, call_of(DumpDownload(0), reply.entries), _WHOLE_DUMP_SECONDS)
    if part is None:
        write((yield from _send(runtime, call_of(Backup(), reply.value))))
        return
    digest, offset = sha256(), 0
    while True:
        digest.update(part["data"])
        offset += len(part["data"])
        expected = part.get("sha256")
        if expected is not None and expected != digest.hexdigest().encode():
            why = "the dump has changed on its way; fetch it again"
            raise server_error(error_reply(ErrorCode.BACKUP_VERIFICATION_FAILED, detail=why))
        write(part["data"])
        done, due = int(part["keys"]), int(part["keys_expected"])
        progress(done, None if done == due and expected is None else due)
        if expected is not None:
            return
        part = yield from _send(runtime, call_of(DumpDownload(offset), reply.entries))


def upload(
    runtime: Runtime,
    blocks: Iterator[bytes],
    kind: type[Restore | RestoreCheck | BackupVerify],
    decode: Callable[[Reply], T],
) -> Steps[T]:
    """Send the `text_blocks` of a dump, and then the command that takes it."""

    def part(offset: int, data: bytes) -> Call[int]:
        return call_of(DumpUpload(offset, data, kind is Restore), reply.count)

    part_bytes = yield from _begin(runtime, part(0, b""))
    if part_bytes is None:
        return (yield from _send(runtime, call_of(kind(b"".join(blocks).decode()), decode)))
    digest, offset = sha256(), 0
    for block in blocks:
        digest.update(block)
        for at in range(0, len(block), part_bytes):
            yield from _send(runtime, part(offset + at, block[at : at + part_bytes]))
        offset += len(block)
    last = call_of(kind(DumpUpload.REFERENCE + digest.hexdigest()), decode)
    return (yield from _send(runtime, last, _WHOLE_DUMP_SECONDS))


def text_blocks(file: BinaryIO, name: str) -> Generator[bytes, None, None]:
    """Yield a text as UTF-8, without a byte order mark and the white space around it.

    Raise `ConfigurationError` for another encoding than UTF-8 and marked UTF-16, and `OSError`.
    """
    if not isinstance(file.read(0), bytes):
        raise TypeError(f"{name} must be opened in binary mode")
    # White space that may turn out to be the end; None before the text has begun.
    held: str | None = None
    buffered: io.BufferedReader = io.BufferedReader(_Borrowed(file))
    try:
        if re.match(_COMPRESSED, buffered.peek()):
            remedy = "unpack it, as with `gunzip -c FILE`"
            raise unusable_file(f"{name} is compressed", remedy)
        stream = text_stream(buffered, newline="")
        while decoded := stream.read(BLOCK_BYTES):
            if "\0" in decoded:
                raise unusable_file(f"{name} contains NUL characters", "save it as UTF-8 text")
            text = decoded.lstrip() if held is None else held + decoded
            if text:
                end = max(len(text.rstrip()), len(text) - BLOCK_BYTES)
                held = text[end:]
                yield text[:end].encode()
    except UnicodeError:
        raise unusable_file(f"{name} is neither UTF-8 nor UTF-16", "save it as UTF-8") from None
    except GZIP_ERRORS as error:
        raise bad_gzip(name, error) from None


class _Borrowed(io.RawIOBase):
    """A file of the caller, which needs only `read`, and stays open."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        return io.BytesIO(self._file.read(memoryview(buffer).nbytes)).readinto(buffer)


def _begin(runtime: Runtime, call: Call[T], more_seconds: float = 0.0) -> Steps[T | None]:
    """Send the first call of a transfer; return None if the server does not list it."""
    try:
        return (yield from _send(runtime, call, more_seconds))
    except InvalidCallError as error:
        if error.code != ErrorCode.UNSUPPORTED_BY_TRANSPORT.code:
            raise
    return None


def _send(runtime: Runtime, call: Call[T], more_seconds: float = 0.0) -> Steps[T]:
    """Send a call; a rate limit slows a transfer down, and does not end it."""
    deadline, attempts = runtime.deadline(), 0
    while True:
        try:
            return (yield from send(call, deadline + more_seconds))
        except RateLimitedError:
            attempts += 1
            if runtime.now() >= deadline:
                raise
        yield Pause(runtime.backoff(attempts))
