"""Lines of the event log."""

from __future__ import annotations

import io
import json
from datetime import datetime

from vaylix_server.telemetry.event_log import EventLog

# What peers send must not pass for a line of the server.
SENT = "name\n[INFO] [server] forged \x1b[31m\u20ac"


def test_a_line_of_text_escapes_control_characters() -> None:
    output = io.StringIO()
    EventLog(output).warning("server.connection", SENT)
    assert output.getvalue() == (
        "[WARN] [server.connection] name\\n[INFO] [server] forged \\x1b[31m\u20ac\n"
    )


def test_a_line_of_json_has_time_level_component_and_message() -> None:
    output = io.StringIO()
    EventLog(output, as_json=True).error("server.connection", SENT)
    (line,) = output.getvalue().splitlines()
    event = json.loads(line)
    assert datetime.fromisoformat(event.pop("time")).tzinfo is not None
    assert event == {"level": "ERROR", "component": "server.connection", "message": SENT}
