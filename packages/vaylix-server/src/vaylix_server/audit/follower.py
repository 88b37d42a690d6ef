"""Copies the audit log to a sink. The log is the queue, so no request waits for the sink.

- Only synced records are sent: a power cut cannot give their numbers to other records.
- The cursor is the last confirmed record. After a failure or a restart, later ones are sent again.
- Each attempt begins with a small window of unconfirmed records. Otherwise a slow receiver would
  time out on the same backlog forever.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import socket
import time
from collections import deque
from contextlib import suppress
from threading import Event
from typing import TYPE_CHECKING, Final

from vaylix_audit import read_lines
from vaylix_node.internal.system.background import start_thread
from vaylix_server.telemetry.problems import Problems, task_failure_reporter
from vaylix_storage import RealVfs, replace_file_durably

if TYPE_CHECKING:
    from vaylix_server.audit.trail import AuditTrail
    from vaylix_server.interfaces import AuditSink
    from vaylix_server.telemetry.metrics import Metrics


# Not Final: tests lower these.
POLL_SECONDS = 0.25
CONFIRM_SECONDS = 5.0
RETRY_SECONDS = 1.0
LAG_SECONDS_MAX = 30
SAMPLES_MAX = 4096
FIRST_WINDOW = 256
_PROBLEM: Final = "audit_sink_behind"


class AuditFollower:
    """Runs from its creation until `close`, with a thread that alone calls the sink."""

    def __init__(
        self, trail: AuditTrail, sink: AuditSink, url: str, metrics: Metrics, problems: Problems
    ) -> None:
        self._trail, self._sink, self._metrics, self._problems = trail, sink, metrics, problems
        self._loop = asyncio.get_running_loop()
        self._path = trail.path.with_name(trail.path.name + ".cursor")
        # Other options or credentials do not make it another receiver.
        self._receiver = _digest(url.partition("?")[0].rpartition("@")[2].encode())
        self._log_id, self._confirmed = self._load_cursor()
        self._gap_end = 0
        self._failure = ""
        # Numbers of unconfirmed records, and when they were first seen.
        self._samples: deque[tuple[int, float]] = deque()
        self._is_closing = Event()
        self._is_closed = False
        self._timer = self._loop.call_later(POLL_SECONDS, self._measure_lag)
        on_failure = task_failure_reporter(problems, "audit_sink")
        self._thread = start_thread(self._follow, "vaylix-audit-sink", self._loop, on_failure)

    async def close(self, timeout_seconds: float) -> int:
        """Deliver the rest of a closed log; return the number of unconfirmed records."""
        self._timer.cancel()
        self._is_closing.set()
        await asyncio.to_thread(self._thread.join, timeout_seconds)
        self._is_closed = True
        return self._trail.durable_sequence - self._confirmed

    def _measure_lag(self) -> None:
        """Run on the loop, since the thread may hang in the sink."""
        samples, now = self._samples, self._loop.time()
        seen_at = samples.pop()[1] if len(samples) >= SAMPLES_MAX else now
        samples.append((self._trail.durable_sequence, seen_at))
        while samples and samples[0][0] <= self._confirmed:
            samples.popleft()
        lag = now - samples[0][1] if samples else 0
        self._metrics.audit_sink_lag_seconds = int(lag)
        if lag < LAG_SECONDS_MAX:
            self._problems.resolve(_PROBLEM)
        else:
            cause = self._failure or "it is slow, or does not answer"
            text = f"records wait in the audit log; check the receiver of --audit-sink ({cause})"
            self._problems.report(_PROBLEM, text)
        self._timer = self._loop.call_later(POLL_SECONDS, self._measure_lag)

    def _load_cursor(self) -> tuple[str, int]:
        """Return log id and cursor, unless they belong to another receiver or another log."""
        with suppress(OSError, ValueError, TypeError, KeyError):
            cursor = json.loads(self._path.read_bytes())
            sequence = int(cursor["sequence"])
            if cursor["receiver"] == self._receiver and sequence <= self._trail.durable_sequence:
                _, lines = read_lines(self._trail.path, after=sequence - 1, last=sequence)
                if not lines or _digest(lines[0]) == cursor["line"]:
                    return str(cursor["log_id"]), sequence
        return "", 0

    # The rest runs on the thread.

    def _follow(self) -> None:
        while not self._is_closed:
            is_last_attempt = self._is_closing.is_set()
            try:
                self._deliver()
            except Exception as error:  # noqa: BLE001 - a plugin may fail in any way.
                self._failure = f"{type(error).__name__}: {error}"
            else:
                is_last_attempt = True
            with suppress(Exception):
                self._sink.close()
            if is_last_attempt:
                return
            self._is_closing.wait(RETRY_SECONDS)

    def _deliver(self) -> None:
        """Return when the log is closed, and all its records are confirmed."""
        sent, line, due_at = self._confirmed, b"", 0.0
        window, unconfirmed = FIRST_WINDOW, 0
        while not self._is_closed:
            is_closing = self._is_closing.is_set()
            first, lines = read_lines(
                self._trail.path, after=sent, last=self._trail.durable_sequence
            )
            if lines := lines[: window - unconfirmed]:
                # The first records of two nodes can be equal.
                identity = (socket.gethostname(), str(self._path), lines[0])
                self._log_id = self._log_id or _digest(ascii(identity).encode())
                self._sink.send(lines, self._log_id)
                self._record_gap(max(sent, self._gap_end) + 1, first - 1)
                sent, line = first + len(lines) - 1, lines[-1]
                unconfirmed += len(lines)
            is_done, is_full = is_closing and not lines, unconfirmed == window
            if unconfirmed and (is_done or is_full or time.monotonic() >= due_at):
                self._confirm(sent, line)
                window, unconfirmed = max(window, 8 * unconfirmed), 0
                due_at = time.monotonic() + CONFIRM_SECONDS
            if is_done:
                return
            if not lines:
                self._is_closing.wait(POLL_SECONDS)

    def _confirm(self, sequence: int, line: bytes) -> None:
        self._sink.confirm()
        if self._is_closed:
            # Another server may own the directory by now.
            return
        cursor = {
            "receiver": self._receiver,
            "log_id": self._log_id,
            "sequence": sequence,
            "line": _digest(line),
        }
        # An outdated cursor only causes repeats.
        with suppress(OSError):
            replace_file_durably(RealVfs(), self._path, json.dumps(cursor).encode())
        self._confirmed, self._failure = sequence, ""

    def _record_gap(self, first: int, last: int) -> None:
        """Record that the log has lost unconfirmed records, if the range has any."""
        if first <= last:
            self._gap_end, details = last, {"first": str(first), "last": str(last)}
            self._loop.call_soon_threadsafe(self._trail.runtime, "audit_sink_gap", details)


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]
