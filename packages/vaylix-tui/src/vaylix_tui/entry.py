"""The start of the `vaylix-tui` process. Ctrl-C ends it cleanly while modules are loaded."""

from __future__ import annotations

import os
import signal
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import FrameType


# The exit status that shells report for SIGINT.
_INTERRUPTED = 130


def main() -> None:
    """Run the command with the arguments of the process. Always raises SystemExit."""
    signal.signal(signal.SIGINT, _exit_immediately)
    from vaylix_tui.cli import main as command  # noqa: PLC0415  # See above.

    # On Windows, click would expand variables in the password of a URL.
    command.main(prog_name="vaylix-tui", windows_expand_args=False)


def _exit_immediately(number: int, frame: FrameType | None) -> None:
    del number, frame
    os._exit(_INTERRUPTED)
