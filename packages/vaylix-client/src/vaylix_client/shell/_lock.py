"""`lock`: a command that runs while the shell holds a lock."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final

import click

from vaylix_client._locks import lock_clock as clock
from vaylix_client._locks.lock_clock import TTL_SECONDS_MAX
from vaylix_client.errors import LockLostError
from vaylix_client.shell._connection import ShellConnection
from vaylix_client.shell._exit_codes import DENIED
from vaylix_client.shell._fence import NAME_VARIABLE, TOKEN_VARIABLE
from vaylix_client.shell._signals import exit_on_termination

if sys.platform == "win32":
    from vaylix_client.shell._windows_job import run_job
else:
    from vaylix_client.shell._job import run_job

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client._locks.lease import Lease
    from vaylix_client.shell._flags import ShellSettings
    from vaylix_client.shell._own_commands import LockRequest
    from vaylix_client.shell._screen import Screen


# The lock outlives its lease by the job's grace period. That gets a tenth more, for clocks that run
# at different rates, and a second for SIGKILL to take effect.
_GRACE_FACTOR: Final = 1.1
_KILL_SECONDS: Final = 1.0


def run_locked(
    settings: ShellSettings, screen: Screen, ask: Callable[[str], str] | None, request: LockRequest
) -> int:
    """Return the exit code of the command. Raise `ClientError`, also for a lock that was lost."""
    if request.grace > TTL_SECONDS_MAX:
        raise click.UsageError(f"the lock must outlast --grace; give at most {TTL_SECONDS_MAX}")
    if settings.read_only:
        screen.refuse(f"the context {settings.name} is read_only; nothing was sent")
        return DENIED
    with ExitStack() as stack:
        client = stack.enter_context(ShellConnection(settings, screen, ask).log_in_client())
        # Before and after the job, a signal must not leave the lock behind.
        stack.enter_context(exit_on_termination())
        value = os.fsencode(request.value)
        lock = client.lock(
            request.name, ttl=request.ttl, wait=request.wait, value=value, identify=True
        )
        margin_seconds = _GRACE_FACTOR * request.grace + _KILL_SECONDS
        lock._margin_ms = round(1000 * margin_seconds)  # noqa: SLF001 - the same family of classes
        lease = None
        try:
            with lock:
                lease = lock._acquired()  # noqa: SLF001
                return run_job(
                    request.command,
                    {**os.environ, NAME_VARIABLE: request.name, TOKEN_VARIABLE: str(lock.token)},
                    partial(_valid_until, lease),
                    request.grace,
                )
        except LockLostError as error:
            if lease is not None and lease.has_timed_out:
                error.message = (
                    f"'{request.name}' was given up, since no renewal was confirmed in time; the "
                    "command has ended before the lock expired, unless its machine or supervisor "
                    "was suspended"
                )
            raise


def _valid_until(lease: Lease) -> float:
    return -inf if lease.is_lost(clock.now()) else lease.valid_until
