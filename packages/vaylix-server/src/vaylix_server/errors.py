"""Everything that can go wrong while a server is configured, started or extended.

Failures of single requests are not exceptions here: they are `ErrorReply` values on their way to a
client. An exception of this module ends the process with one line on standard error.
"""

from __future__ import annotations

import errno

# Not imported from `typing`: see `cli.entry`.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from vaylix_storage.errors import StorageError


# The exit code that shells report for a process killed by SIGINT.
EXIT_INTERRUPTED = 130


class ServerError(Exception):
    """Base of every exception that this package raises on purpose."""


class SettingsError(ServerError):
    """A setting has a value that cannot work. The `vaylix` command then exits with code 2."""


class StartupError(ServerError):
    """The server cannot start. The failed attempt has not damaged the stored data.

    `code` and `name` identify the error in docs/reference/errors.md. `what` says what is wrong, and
    `remedy` what an operator can do.
    """

    def __init__(self, code: str, name: str, what: str, remedy: str) -> None:
        super().__init__(f"[{code}] {name}: {what}; {remedy}")
        self.code = code
        self.remedy = remedy


class PluginError(ServerError):
    """A plugin is broken, or two plugins claim the same name."""


def bind_failure(
    where: str, port: int, error: OSError | UnicodeError, *, flag: str, check: str
) -> StartupError:
    """Say why listening failed. `flag` chooses the port; `check` is what else may be wrong."""
    in_use = isinstance(error, OSError) and error.errno == errno.EADDRINUSE
    remedy = f"free port {port} or choose another one with {flag}" if in_use else f"check {check}"
    return StartupError("SRV-001", "Listener Bind Failure", f"{where}: {error}", remedy)


def refusal(error: StorageError | OSError) -> StartupError:
    """Say why a start failed: what is wrong and where, and what to do about it."""
    if isinstance(error, OSError):
        remedy = "repair the disk, then start again"
        return StartupError("ENG-002", "Filesystem I/O Failure", str(error), remedy)
    where = "" if error.path is None else f"{error.path}: "
    at = "" if error.offset is None else f" at byte {error.offset}"
    remedy = error.remedy or "repair that, or choose another directory with --data-dir"
    return StartupError(error.code, error.name, f"{where}{error.reason}{at}", remedy)
