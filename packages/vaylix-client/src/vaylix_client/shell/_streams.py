"""Standard streams that are closed, full, no longer read, or in an encoding without our text."""

from __future__ import annotations

import errno
import io
import os
import sys
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, TextIO

from vaylix_client._base.os_errors import describe_os_error
from vaylix_client._base.platform import sync_file
from vaylix_client.errors import ClientError
from vaylix_client.shell._exit_codes import REFUSED
from vaylix_protocol import ErrorCode
from vaylix_protocol.internal import claim_empty_file

if TYPE_CHECKING:
    from collections.abc import Iterator


# The exit code that shells report for a process ended by SIGPIPE.
_CLOSED_PIPE = 141


class StreamError(ClientError):
    """A standard stream cannot be used (CLI-003)."""

    exit_code = REFUSED
    is_quiet = False


def check_standard_streams(*, is_read: bool) -> None:
    """Raise `StreamError` if the output is closed, or the input although it `is_read`.

    Let the output escape what it cannot encode.
    """
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            # Else a socket would get the number. In this order, the lowest free one is missing.
            os.open(os.devnull, os.O_RDWR)
    if sys.stdout is None:
        raise _stream_error("standard output is closed; send it to a file or a terminal")
    if is_read and sys.stdin is None:
        raise _stream_error("standard input is closed; give it commands, or /dev/null")
    # Redirected output on Windows has a code page, and a handler that covers only surrogates.
    if isinstance(out := sys.stdout, io.TextIOWrapper) and (
        out.errors == "strict" or (out.errors == "surrogateescape" and out.encoding != "utf-8")
    ):
        out.reconfigure(errors="backslashreplace")


def shares_standard_error(stream: TextIO) -> bool:
    """Return whether standard error leads into the same file or pipe, as after `2>&1`."""
    try:
        return os.path.sameopenfile(stream.fileno(), 2)
    except OSError:
        return False


@contextmanager
def whole_output(stream: TextIO) -> Iterator[None]:
    """If the output is an empty file, make it private, and sync what the block writes.

    A failure empties the file again. Any other file may have further writers, and is left as it is.
    """
    if not claim_empty_file(stream):
        yield
        return
    with open(os.dup(stream.fileno()), "wb", buffering=0) as file:  # noqa: PTH123
        try:
            yield
            try:
                sync_file(file.fileno())
            except OSError as error:
                raise unwritable_output(error) from error
        except BaseException:
            drop_output(stream)
            with suppress(OSError):
                file.truncate(file.seek(0))
            raise


def unwritable_output(error: OSError) -> StreamError:
    """Return what ends the session when a result cannot be written."""
    failure = _stream_error(
        f"standard output cannot be written: {describe_os_error(error)}; "
        "free some space, or send it somewhere else"
    )
    if error.errno == errno.EPIPE:
        # The reader, such as `head`, has all that it needs.
        failure.exit_code, failure.is_quiet = _CLOSED_PIPE, True
    return failure


def unreadable_input(error: OSError) -> StreamError:
    """Return what ends the session when a command cannot be read."""
    return _stream_error(
        f"standard input cannot be read: {describe_os_error(error)}; give it a file or a pipe"
    )


def drop_output(stream: TextIO | None) -> None:
    """Discard what cannot be written; the interpreter would try again, and exit with 120."""
    if stream is None:
        return
    with suppress(OSError, ValueError):
        stream.flush()
        return
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def _stream_error(why: str) -> StreamError:
    return StreamError.of(ErrorCode.CLIENT_IO_FAILED, ErrorCode.CLIENT_IO_FAILED.message(err=why))
