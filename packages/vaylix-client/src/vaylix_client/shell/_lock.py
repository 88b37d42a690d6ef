"""`lock`: a command that runs while the shell holds a lock."""

from __future__ import annotations

import os
import signal
from contextlib import ExitStack, closing
from math import inf
from typing import TYPE_CHECKING, NoReturn

from vaylix_client import _lock_clock as clock
from vaylix_client.errors import server_error
from vaylix_client.shell._connection import ShellConnection
from vaylix_client.shell._exit_codes import DENIED
from vaylix_client.shell._fence import NAME_VARIABLE, TOKEN_VARIABLE
from vaylix_client.shell._job import run_job
from vaylix_protocol import ErrorReply

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client.blocking import Client
    from vaylix_client.shell._flags import ShellSettings
    from vaylix_client.shell._own_commands import LockRequest
    from vaylix_client.shell._screen import Screen

__all__ = ["run_locked"]


def run_locked(
    settings: ShellSettings, screen: Screen, ask: Callable[[str], str] | None, request: LockRequest
) -> int:
    """Return the exit code of the command. Raise `ClientError`, also for a lock that was lost."""
    if settings.read_only:
        screen.refuse(f"the context {settings.name} is read_only; nothing was sent")
        return DENIED
    with ExitStack() as stack:
        client = stack.enter_context(_log_in(ShellConnection(settings, screen, ask)))
        for number in (signal.SIGHUP, signal.SIGTERM):
            # Before and after the job, they must not leave the lock behind.
            if signal.getsignal(number) is signal.SIG_DFL:
                stack.callback(signal.signal, number, signal.signal(number, _exit))
        value = os.fsencode(request.value)
        with client.lock(request.name, ttl=request.ttl, wait=request.wait, value=value) as lock:
            lease = lock._acquired()  # noqa: SLF001 - the same family of classes
            return run_job(
                request.command,
                {**os.environ, NAME_VARIABLE: request.name, TOKEN_VARIABLE: str(lock.token)},
                lambda: -inf if lease.is_lost(clock.now()) else lease.valid_until,
                request.grace,
            )


def _log_in(connection: ShellConnection) -> Client:
    with closing(connection):
        connection.open()
        reply = connection.log_in()
        if isinstance(reply, ErrorReply):
            error = server_error(reply)
            error.hint = connection.hint_for(reply)
            raise error
        return connection.client()


def _exit(number: int, _frame: object) -> NoReturn:
    raise SystemExit(128 + number)
