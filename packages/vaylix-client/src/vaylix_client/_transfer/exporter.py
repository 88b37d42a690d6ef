"""Writes the keys of a server as JSON lines."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, BinaryIO

from vaylix_client._transfer.entries import shown_key
from vaylix_client.errors import configuration_error
from vaylix_protocol.exports import encode_line
from vaylix_protocol.grammar import escape_controls
from vaylix_protocol.internal import export_writer

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client._transfer.server import Server


def export(
    server: Server, prefix: bytes, out: BinaryIO, advance: Callable[[int], None]
) -> tuple[int, int]:
    """Write the keys below a literal prefix. Return their number, and when the export began.

    That is Unix time in milliseconds by the clock of the server, or without any key by this one.

    `advance` gets the size of each page. Raise `ClientError`, and `OSError` for the output.
    """
    total, began = 0, time.monotonic()
    local_ms, server_ms = time.time_ns() // 1_000_000, None
    is_terminal = out.isatty()

    def write_chunk(chunk: bytearray) -> None:
        out.write(chunk)
        if not out.seekable():
            out.flush()

    with export_writer(write_chunk) as write:
        for keys in server.scan(prefix):
            for item in server.read(keys):
                if server_ms is None:
                    server_ms = server.now_ms - round((time.monotonic() - began) * 1000)
                if item.value is None:
                    continue
                try:
                    line = encode_line(item.key, item.value, item.kind, item.expires_at_ms)
                except ValueError as error:
                    raise configuration_error(f"key {shown_key(item.key)}: {error}") from None
                write(escape_controls(line.decode()).encode() if is_terminal else line)
                total += 1
            advance(len(keys))
    return total, server_ms or local_ms
