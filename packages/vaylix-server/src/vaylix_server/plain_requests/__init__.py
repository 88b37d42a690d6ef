"""The native fast path: GETs and SETs without options, from frames to replies in one native call.

They are nearly all traffic. The native module is optional: it is built where there is a C compiler,
and `VAYLIX_PURE=1` leaves it out. Without it the protocol decodes them, and the keyspace and
the write path work on columns; that form is the reference.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

__all__ = ["PlainRun", "send_nonblocking", "take_plain"]

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_protocol import Event
    from vaylix_server.plain_requests._native import PlainRun

    # For `ConnectionSettings.take_plain`; None without the native module.
    take_plain: Callable[[bytes, int, int, list[Event]], int] | None
    send_nonblocking: Callable[[int, bytes], int] | None
else:
    take_plain = send_nonblocking = None

    class PlainRun:
        """A type without objects, unless the native module puts its own here."""

    if os.environ.get("VAYLIX_PURE", "") in ("", "0"):
        with suppress(ImportError):
            from vaylix_server.plain_requests._native import (
                PlainRun,
                send_nonblocking,
                take_plain,
            )
