"""The start of the `vaylix-client` process. Ctrl-C ends it cleanly while modules are loaded."""

from __future__ import annotations

import gc
import os
import signal
import sys
from contextlib import suppress
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import FrameType


# What shells make of a process that SIGINT has ended.
_INTERRUPTED = 130
# Modules that the shell or its libraries import at the start, and that few commands use.
_RARELY_USED = "base64 copy difflib json linecache selectors shlex shutil ssl textwrap tokenize"


class _Deferred(ModuleType):
    """Stands in for a module, and imports it at the first use of one of its names.

    `importlib.util.LazyLoader` would load it at the next import statement that names it.
    """

    def __getattr__(self, name: str) -> object:
        self.withdraw()
        return getattr(import_module(self.__name__), name)

    def withdraw(self) -> None:
        """Let further import statements get the module itself."""
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]


def main() -> None:
    """Run the command with the arguments of the process. Always raises SystemExit."""
    # A parent that ignores SIGINT wants its children to ignore it, too.
    is_interruptible = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if is_interruptible:
        signal.signal(signal.SIGINT, _end_at_once)
    # Modules live as long as the process, so the collector skips them, also at the exit.
    gc.disable()
    deferred = {name: _Deferred(name) for name in _RARELY_USED.split() if name not in sys.modules}
    sys.modules.update(deferred)
    from vaylix_client.shell import main as command  # noqa: PLC0415  # See above.
    from vaylix_client.shell._streams import drop_output, unwritable_output  # noqa: PLC0415
    from vaylix_protocol.internal import filter_stderr  # noqa: PLC0415

    for module in deferred.values():
        module.withdraw()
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
