"""The start of the `vaylix-client` process. Ctrl-C ends it cleanly while modules are loaded."""

from __future__ import annotations

import gc
import os
import signal
import sys
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import FrameType


# What shells make of a process that SIGINT has ended.
_INTERRUPTED = 130


def main() -> None:
    """Run the command with the arguments of the process. Always raises SystemExit."""
    # A parent that ignores SIGINT wants its children to ignore it, too.
    is_interruptible = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if is_interruptible:
        signal.signal(signal.SIGINT, _end_at_once)
    # Modules live as long as the process, so the collector skips them, also at the exit.
    gc.disable()
    from vaylix_client.shell import main as command  # noqa: PLC0415  # See above.
    from vaylix_client.shell._streams import drop_output, unwritable_output  # noqa: PLC0415
    from vaylix_protocol.internal import filter_stderr  # noqa: PLC0415

    filter_stderr()
    gc.freeze()
    gc.enable()
    try:
        if is_interruptible:
            # From here on it can mean other things: the end of a wait, or of a line.
            signal.signal(signal.SIGINT, signal.default_int_handler)
        # On Windows, click would expand `*`, `~` and variables in keys, values and passwords.
        command.main(prog_name="vaylix-client", windows_expand_args=False)
    except OSError as error:
        # Click writes the help without our functions.
        drop_output(sys.stdout)
        with suppress(OSError):
            os.write(2, f"{unwritable_output(error)}\n".encode())
        sys.exit(1)
    finally:
        # Everything is written; an interrupt now would only print a traceback.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        drop_output(sys.stderr)


def _end_at_once(number: int, frame: FrameType | None) -> None:
    del number, frame
    with suppress(OSError):
        os.write(2, b"vaylix-client: interrupted\n")
    os._exit(_INTERRUPTED)
