"""The start of the `vaylix-tui` process. Ctrl-C ends it cleanly while modules are loaded."""

from __future__ import annotations

import os
import signal
import threading
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import FrameType


# The exit statuses that shells report for SIGINT and SIGHUP.
_INTERRUPTED = 130
_HUNG_UP = 129
_TERMINAL_POLL_SECONDS = 0.5


def main() -> None:
    """Run the command with the arguments of the process. Always raises SystemExit."""
    signal.signal(signal.SIGINT, _exit_immediately)
    if os.isatty(0):
        threading.Thread(target=_exit_with_terminal, name="terminal", daemon=True).start()
    from vaylix_protocol.internal import filter_stderr  # noqa: PLC0415
    from vaylix_tui.cli import main as command  # noqa: PLC0415  # See above.

    filter_stderr()
    # On Windows, click would expand variables in the password of a URL.
    command.main(prog_name="vaylix-tui", windows_expand_args=False)


def _exit_with_terminal() -> None:
    """End the process when its terminal is gone. Under `su -c` or `setsid`, no SIGHUP does that.

    Textual cannot exit then: its output thread dies, and further output blocks the event loop.
    """
    while os.isatty(0):
        time.sleep(_TERMINAL_POLL_SECONDS)
    os._exit(_HUNG_UP)


def _exit_immediately(number: int, frame: FrameType | None) -> None:
    del number, frame
    os._exit(_INTERRUPTED)
