"""The server's codec of VTP2: from frames to runs of log commands, and from results to frames.

The native module is optional: it is built where there is a C compiler, and `VAYLIX_PURE=1` leaves
it out. `vtp.Connection` is the reference. It is the whole codec without native code, and with it
gets the handshake and every frame that is no well-formed data command.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

from vaylix_storage import encoded

if TYPE_CHECKING:
    from collections.abc import Callable

    import vaylix_protocol as vtp
    from vaylix_server.vtp2._native import NativeCodec, Source

__all__ = ["IS_NATIVE", "native_source", "new_codec", "send_nonblocking", "send_parts_nonblocking"]

send_nonblocking: Callable[[int, bytes], int] | None = None
send_parts_nonblocking: Callable[[int, list[bytes | memoryview]], int] | None = None
if os.environ.get("VAYLIX_PURE", "") in ("", "0"):
    with suppress(ImportError):
        from vaylix_server.vtp2 import _native

        send_nonblocking = _native.send_nonblocking
        send_parts_nonblocking = _native.send_parts_nonblocking

# Runs are of no use without the native executor.
IS_NATIVE = send_nonblocking is not None and encoded.IS_NATIVE


def new_codec(
    connection: vtp.Connection, payload_bytes_max: int, compression_threshold_bytes: int
) -> vtp.Connection | NativeCodec:
    """Return the codec for the server's end of a new connection, which does not group runs.

    A request with more payload than `payload_bytes_max` is never part of a `RequestRun`. The
    threshold is that of the connection's settings.
    """
    if not IS_NATIVE:
        return connection
    return _native.NativeCodec(connection, payload_bytes_max, compression_threshold_bytes)


def native_source(source: object) -> Source | None:
    """Return the source of a run if it is that of this codec."""
    return source if IS_NATIVE and isinstance(source, _native.Source) else None
