"""Writes the keys of a server as JSON lines."""

from __future__ import annotations

from typing import TYPE_CHECKING, BinaryIO

import msgspec

from vaylix_client._transfer.formats import Line

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client._transfer.server import Server


def export(server: Server, prefix: bytes, out: BinaryIO, advance: Callable[[int], None]) -> int:
    """Write the keys below a literal prefix, and return their number.

    `advance` gets the size of each page. Raise `ClientError`, and `OSError` for the output.
    """
    encode, total = msgspec.json.Encoder().encode, 0
    for keys in server.scan(prefix):
        for item in server.read(keys):
            if item.value is None:
                continue
            key, expires_at_ms = item.key.decode(), item.expires_at_ms or None
            try:
                line = Line(key, item.value.decode(), None, expires_at_ms)
            except UnicodeDecodeError:
                line = Line(key, None, item.value, expires_at_ms)
            out.write(encode(line) + b"\n")
            total += 1
        advance(len(keys))
    return total
