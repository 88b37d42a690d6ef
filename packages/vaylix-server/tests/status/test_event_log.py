"""Lines of the event log."""

from __future__ import annotations

import io
import json
import logging
import os
import re
from datetime import datetime

import pytest

from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.telemetry.python_logging import forwarding_to

# What peers send must not pass for a line of the server.
SENT = "name\n[INFO] [server] forged \x1b[31m\u20ac"


def test_a_line_of_text_escapes_control_characters() -> None:
    output = io.StringIO()
    EventLog(output).warning("server.connection", SENT)
    assert output.getvalue() == (
        "[WARN] [server.connection] name\\n[INFO] [server] forged \\u001b[31m\u20ac\n"
    )


def test_a_line_of_json_has_time_level_component_and_message() -> None:
    output = io.StringIO()
    EventLog(output, as_json=True).error("server.connection", SENT)
    (line,) = output.getvalue().splitlines()
    event = json.loads(line)
    assert datetime.fromisoformat(event.pop("time")).tzinfo is not None
    assert event == {"level": "ERROR", "component": "server.connection", "message": SENT}


TIMED = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z \[INFO\] \[server\] text")


@pytest.mark.parametrize(
    ("mode", "in_file", "on_terminal"),
    [("auto", False, True), ("on", True, True), ("off", False, False)],
)
def test_a_line_of_text_has_its_time_on_a_terminal_or_on_request(
    mode: str, *, in_file: bool, on_terminal: bool
) -> None:
    output = io.StringIO()
    EventLog(output, timestamps=mode).info("server", "text")
    assert bool(TIMED.match(output.getvalue())) is in_file
    reading, writing = os.openpty()
    with (
        os.fdopen(reading, encoding="utf-8") as screen,
        os.fdopen(writing, "w", encoding="utf-8") as stream,
    ):
        EventLog(stream, timestamps=mode).info("server", "text")
        assert bool(TIMED.match(screen.readline())) is on_terminal


def test_records_of_python_logging_become_one_line_each(monkeypatch: pytest.MonkeyPatch) -> None:
    # The handlers of pytest raise for a record that cannot be formatted.
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    output, plugin = io.StringIO(), logging.getLogger("a.plugin")
    with forwarding_to(EventLog(output)):
        plugin.debug("hidden")
        plugin.info("%d keys", 3)
        plugin.warning("%d keys", "no number")
        logging.getLogger("asyncio").critical("failed", exc_info=ValueError("why"))
    plugin.info("afterwards")
    first, second, third = output.getvalue().splitlines()
    assert first == "[INFO] [a.plugin] 3 keys"
    assert re.fullmatch(r"\[WARN\] \[a.plugin\] a record of .* cannot be formatted", second)
    assert third == "[ERROR] [asyncio] failed\\nValueError: why"
