"""Passes the records of Python's `logging`, from asyncio and plugins, to the event log."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_server.telemetry.event_log import EventLog


class _Forwarder(logging.Handler):
    """Logs each record as one event, with the name of its logger as the component."""

    def __init__(self, log: EventLog) -> None:
        super().__init__()
        self._log = log

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = self.format(record)
        except Exception:  # noqa: BLE001 - as in every handler, a bad record must not raise
            text = f"a record of {record.pathname}:{record.lineno} cannot be formatted"
        if record.levelno >= logging.ERROR:
            self._log.error(record.name, text)
        elif record.levelno >= logging.WARNING:
            self._log.warning(record.name, text)
        else:
            self._log.info(record.name, text)


@contextmanager
def forwarding_to(log: EventLog) -> Iterator[None]:
    """Forward records from INFO up. For the owner of the process: it changes the root logger."""
    root, handler = logging.getLogger(), _Forwarder(log)
    level = root.level
    root.addHandler(handler)
    root.setLevel(logging.INFO)
    try:
        yield
    finally:
        root.setLevel(level)
        root.removeHandler(handler)
