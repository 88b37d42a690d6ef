"""The event log: one event a line, as text or as JSON.

[WARN] [server.security] authentication is disabled
2026-11-24T07:30:00.125Z [WARN] [server.security] authentication is disabled
{"time": "2026-11-24T07:30:00.125Z", "level": "WARN", "component": "server.security", ...}
"""

from __future__ import annotations

import enum
import json
import os
import select
import sys
import threading
import time
import traceback
from contextlib import suppress
from typing import TextIO

from vaylix_protocol import without_credentials
from vaylix_protocol.grammar import escape_controls
from vaylix_protocol.times import time_text
from vaylix_server.telemetry.sampling import Sampler

# Buffer for a slow reader; lines beyond it are dropped.
PENDING_CHARACTERS_MAX = 1024 * 1024
SAMPLING_SECONDS = 60.0
_LOCK_OF_DESCRIPTOR: dict[int, threading.Lock] = {}


class Level(enum.StrEnum):
    """Severity."""

    INFO = "INFO"
    WARN = "WARN"
    ERROR = "ERROR"


class EventLog:
    """Writes each line synchronously, by default to standard output.

    `timestamps` is `on`, `off`, or `auto` for a terminal only; JSON always has the time.
    """

    def __init__(
        self, stream: TextIO | None = None, *, as_json: bool = False, timestamps: str = "off"
    ) -> None:
        self._stream = sys.stdout if stream is None else stream
        self.set_format(as_json=as_json, timestamps=timestamps)
        self._dropped = 0
        self._sampler, self._period_end = Sampler(), 0.0

    def set_format(self, *, as_json: bool, timestamps: str) -> None:
        """Write the further lines in this format."""
        self._has_time = self._stream.isatty() if timestamps == "auto" else timestamps == "on"
        self._as_json = as_json

    def info(self, component: str, text: str) -> None:
        """Log an event of normal operation."""
        self._log(Level.INFO, component, text)

    def warning(self, component: str, text: str) -> None:
        """Log something that an operator should look at."""
        self._log(Level.WARN, component, text)

    def client_warning(self, component: str, user: str | None, host: str, text: str) -> None:
        """Log a warning that a client can cause at will, at a bounded rate. On the loop only."""
        if (now := time.monotonic()) >= self._period_end:
            self._sampler, self._period_end = Sampler(), now + SAMPLING_SECONDS
        muted_count = len(self._sampler.suppressed)
        if self._sampler.admit((user or "", host, component, "")):
            self.warning(component, text)
        elif len(self._sampler.suppressed) > muted_count:
            self.warning(component, f"further such warnings about {host} are omitted this minute")

    def error(self, component: str, text: str) -> None:
        """Log a failure."""
        self._log(Level.ERROR, component, text)

    def _log(self, level: Level, component: str, text: str) -> None:
        line = self._line(level, component, without_credentials(text))
        if self._dropped:
            lost = f"{self._dropped} lines were dropped here: they were not read in time"
            line = self._line(Level.WARN, "server.log", lost) + line
        if self._write(line):
            self._dropped = 0
        else:
            self._dropped += 1

    def _line(self, level: Level, component: str, text: str) -> str:
        if self._as_json:
            event = {"time": _now(), "level": level, "component": component, "message": text}
            return json.dumps(event) + "\n"
        # Text from clients may have line ends; escaped, it cannot look like another line.
        line = f"[{level}] [{component}] {escape_controls(text)}\n"
        return f"{_now()} {line}" if self._has_time else line

    def _write(self, text: str) -> bool:
        """Write lines; return False when they had to be dropped."""
        try:
            self._stream.write(text)
            self._stream.flush()
        except OSError:
            # A closed pipe or a full disk: the server goes on without its log.
            return False
        return True


class BackgroundLog(EventLog):
    """Writes on a thread of its own, so that a slow reader of the log delays nothing else.

    Any thread may use it, and so may signal handlers.
    """

    def __init__(self, stream: TextIO, *, as_json: bool = False, timestamps: str = "off") -> None:
        super().__init__(stream, as_json=as_json, timestamps=timestamps)
        # Not through the stream itself: its lock would be held for as long as a write blocks, and
        # the interpreter could not end.
        self._descriptor = _descriptor_of(stream)
        self._pending: list[str] = []
        self._pending_characters = 0
        # Its lock is reentrant, which signal handlers need.
        self._changed = threading.Condition()
        threading.Thread(target=self._write_pending, name="vaylix-log", daemon=True).start()

    def drain(self, timeout_seconds: float) -> None:
        """Return when all lines are written, or after the timeout."""
        with self._changed:
            self._changed.wait_for(lambda: not self._pending_characters, timeout_seconds)

    def _write(self, text: str) -> bool:
        with self._changed:
            if self._pending_characters + len(text) > PENDING_CHARACTERS_MAX:
                return False
            self._pending.append(text)
            self._pending_characters += len(text)
            self._changed.notify_all()
        return True

    def _write_pending(self) -> None:
        encoding, errors = self._stream.encoding, self._stream.errors or "strict"
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._pending)
                text = "".join(self._pending)
                self._pending.clear()
            if self._descriptor is None:
                super()._write(text)
            else:
                # A closed pipe or a full disk: the server goes on without its log.
                with suppress(OSError):
                    write_lines(self._descriptor, text.encode(encoding, errors))
            with self._changed:
                self._pending_characters -= len(text)
                self._changed.notify_all()


def write_lines(descriptor: int, lines: bytes) -> None:
    """Write all bytes, without those of another thread in between. It may block."""
    data = memoryview(lines)
    with _LOCK_OF_DESCRIPTOR.setdefault(descriptor, threading.Lock()):
        while data:
            try:
                data = data[os.write(descriptor, data) :]
            except BlockingIOError:
                # Any process that shares the pipe can make it non-blocking.
                select.select((), (descriptor,), ())


def _now() -> str:
    return time_text(time.time_ns() // 1_000_000)


def _descriptor_of(stream: TextIO) -> int | None:
    """Return the descriptor of a stream, or None if it has none, like a `StringIO`."""
    try:
        return stream.fileno()
    except OSError:
        return None


def trace_of(error: BaseException) -> str:
    """Return an exception and its innermost stack frames in one line."""
    frames = traceback.extract_tb(error.__traceback__)[-5:]
    locations = ", ".join(f"{frame.filename}:{frame.lineno}" for frame in reversed(frames))
    return f"{type(error).__name__}: {error} (at {locations})"
