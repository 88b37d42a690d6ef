"""Notifies systemd of the service's state, and feeds its watchdog from the event loop."""

from __future__ import annotations

import os
import socket
import time
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Mapping


class ServiceManager:
    """The protocol of sd_notify(3). Does nothing unless systemd asks for it by variables."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        path = environ.get("NOTIFY_SOCKET", "")
        # "@" stands for the zero byte in front of an abstract name.
        self._address = "\0" + path[1:] if path.startswith("@") else path
        is_ours = environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        limit_us = environ.get("WATCHDOG_USEC", "") if is_ours else ""
        # Twice within the limit, so that one slow loop iteration is no failure.
        self._watchdog_seconds = int(limit_us) / 2e6 if limit_us.isdecimal() else 0.0

    def ready(self, status: str) -> None:
        """Report that clients are served, at the start and after each reload."""
        self._send(f"READY=1\nSTATUS={status}")

    def reloading(self) -> None:
        """Report the start of a reload; `ready` ends it."""
        self._send(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def stopping(self) -> None:
        """Report the start of a stop."""
        self._send("STOPPING=1")

    def feed_watchdog(self, loop: asyncio.AbstractEventLoop) -> None:
        """Send periodic keep-alives from the loop, if systemd's watchdog is enabled."""
        if self._watchdog_seconds:
            self._send("WATCHDOG=1")
            loop.call_later(self._watchdog_seconds, self.feed_watchdog, loop)

    def _send(self, text: str) -> None:
        if self._address:
            # The service goes on without its manager.
            with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.settimeout(0)
                sender.sendto(text.encode(), self._address)
