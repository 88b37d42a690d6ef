"""What differs on Windows."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


def on_signal(number: int, action: Callable[[], None]) -> None:
    """Have the running loop call `action` after a signal."""
    loop = asyncio.get_running_loop()
    try:
        loop.add_signal_handler(number, action)
    except NotImplementedError:
        signal.signal(number, lambda *_: loop.call_soon_threadsafe(action))


def error_text(number: int, given: str) -> str:
    """Return the system's text for an errno."""
    # `os.strerror` knows no name resolution errors (negative), and on Windows no socket errors.
    return os.strerror(number) if number > 0 and sys.platform != "win32" else given
