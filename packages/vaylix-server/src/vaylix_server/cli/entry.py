"""Process entry point: sets up signals and standard streams around the slow imports.

The imports take most of a second. Until they finish, SIGINT and SIGTERM exit immediately, since
nothing is open yet. SIGHUP and SIGUSR1 are blocked, because the server and the tools treat them
differently. Afterwards a tool cleans up on SIGINT, and the server installs its own handlers. Once
all output is flushed, signals are ignored, except after a SIGINT: the exit may wait for threads.
"""

from __future__ import annotations

import faulthandler
import gc
import io
import os
import resource
import signal
import sys
from contextlib import suppress

from vaylix_server.errors import EXIT_INTERRUPTED
from vaylix_server.system.signals import DEFERRED_SIGNALS

# Not imported from `typing`, which takes longer than all other imports of this module together.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import FrameType


def main() -> None:
    """Run the command with the arguments of the process. Always raises SystemExit."""
    signal.pthread_sigmask(signal.SIG_BLOCK, DEFERRED_SIGNALS)
    signal.signal(signal.SIGTERM, _terminate)
    # Ignored in a background job of a shell; then it stays ignored.
    is_interruptible = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if is_interruptible:
        signal.signal(signal.SIGINT, _exit_immediately)
    _open_standard_streams()
    _replace_core_dumps()
    # Imports make little garbage, and collections during them would slow the start by a sixth.
    gc.disable()
    # Imported only now that signals are handled; a tool skips the server's imports.
    if sys.argv[1:2] == ["healthcheck"]:
        from vaylix_server.cli.healthcheck import main as run_command  # noqa: PLC0415
    else:
        from vaylix_server.cli.command import main as run_command  # noqa: PLC0415
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        import vaylix_server.app.process  # noqa: F401, PLC0415
    from vaylix_protocol.internal import filter_stderr  # noqa: PLC0415

    filter_stderr()
    gc.freeze()
    gc.enable()
    if is_interruptible:
        signal.signal(signal.SIGINT, _exit_with_cleanup)
    try:
        run_command()
    except KeyboardInterrupt:
        # An event loop that closes puts the handler of the interpreter back.
        _report_interrupt()
        sys.exit(EXIT_INTERRUPTED)
    finally:
        _flush_standard_streams()
        if signal.getsignal(signal.SIGINT) is not _exit_immediately:
            for number in (signal.SIGINT, signal.SIGTERM):
                signal.signal(number, signal.SIG_IGN)


def _replace_core_dumps() -> None:
    """Let a fatal signal print the stacks of all threads, and write no values or keys to disk."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    # Linux ignores that limit if it pipes dumps to a program. This leaves the memory out of them.
    with suppress(OSError), open("/proc/self/coredump_filter", "wb") as mappings:  # noqa: PTH123
        mappings.write(b"0")
    faulthandler.enable()


def _terminate(number: int, frame: FrameType | None) -> None:
    """Emulate the default action, which the kernel does not apply to PID 1 of a container."""
    del frame
    signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)
    os._exit(128 + number)


def _exit_immediately(number: int, frame: FrameType | None) -> None:
    del number, frame
    _report_interrupt()
    os._exit(EXIT_INTERRUPTED)


def _exit_with_cleanup(number: int, frame: FrameType | None) -> None:
    del number, frame
    # A second Ctrl-C does not wait for the cleanup.
    signal.signal(signal.SIGINT, _exit_immediately)
    _report_interrupt()
    raise SystemExit(EXIT_INTERRUPTED)


def _report_interrupt() -> None:
    # Not through sys.stderr, which the main thread may be in the middle of using.
    with suppress(OSError):
        os.write(2, b"vaylix: interrupted\n")


def _open_standard_streams() -> None:
    """Put /dev/null where the caller has closed a standard stream.

    Otherwise the next file or socket would get its descriptor and be mistaken for that stream.
    Characters that standard output or error cannot encode are escaped.
    """
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            # In this order the lowest free number is the one that is missing.
            opened = os.open(os.devnull, os.O_RDWR)
            assert opened == number, "another thread has opened a file"
    if sys.stdin is None:
        sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115 - stays open
    if sys.stdout is None:
        sys.stdout = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115 - stays open
    if sys.stderr is None:
        sys.stderr = open(2, "w", encoding="utf-8", closefd=False)  # noqa: SIM115 - stays open
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.errors == "strict":
            stream.reconfigure(errors="backslashreplace")


def _flush_standard_streams() -> None:
    """Write what is buffered; drop it without a message if the reader has gone."""
    for stream, number in ((sys.stdout, 1), (sys.stderr, 2)):
        try:
            stream.flush()
        except OSError:
            # The interpreter flushes again at exit, and would fail again.
            with suppress(OSError):
                os.dup2(os.open(os.devnull, os.O_WRONLY), number)
