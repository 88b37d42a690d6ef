"""Runs the checks of `internal.preflight`, each on a new connection."""

from __future__ import annotations

import time
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, Final, TypeVar, cast

from vaylix_client._connection.session import Cause
from vaylix_client.blocking._dial import dial
from vaylix_client.blocking._driver import run_steps
from vaylix_client.errors import AuthenticationError, ClientError, InvalidCallError, ServerError
from vaylix_client.internal.preflight import (
    TIMEOUT_SECONDS,
    operand_warning,
    preflight,
    unchecked_warning,
)
from vaylix_protocol import Auth, Ok

if TYPE_CHECKING:
    from vaylix_client._connection.steps import Request, Send, Steps
    from vaylix_client.blocking._link import SocketLink
    from vaylix_client.shell._connection import ShellConnection
    from vaylix_protocol import Command, Reply


T = TypeVar("T")
# After a check without a reply, so that a script does not wait again at each line.
_BACKOFF_SECONDS: Final = 60.0


class Preflight:
    """Checks the commands of one session."""

    def __init__(self, connection: ShellConnection) -> None:
        self._connection = connection
        self._suspended_until = 0.0
        self._last_failure: ClientError | None = None

    def warning(self, command: Command) -> str:
        """Before a command is sent, return the warning for its OK; empty if there is none."""
        if (steps := preflight(command)) is None:
            return operand_warning(command)
        try:
            return self._run(steps)
        except ClientError as error:
            return unchecked_warning(command, error.message)

    def _run(self, steps: Steps[T]) -> T:
        """Run steps at the server of the session; a `Client` would move to the leader.

        The first request connects, so steps without any cost nothing.
        """
        deadline = time.monotonic() + TIMEOUT_SECONDS
        link: SocketLink | None = None

        def perform(step: Request) -> object:
            nonlocal link
            if self._last_failure is not None and time.monotonic() < self._suspended_until:
                raise self._last_failure
            call = cast("Send", step).call
            try:
                link = link or self._dial()
                (outcome,) = link.exchange_all([call], None, deadline)
                if isinstance(outcome, ClientError):
                    raise outcome
                return call.decode(outcome)
            except ClientError as error:
                self._on_failure(error)
                raise
            finally:
                self._connection.allow_reconnect()

        try:
            return run_steps(steps, perform)
        finally:
            if link is not None:
                link.abort(Cause.io_error("the check has ended"))

    def _dial(self) -> SocketLink:
        settings = self._connection.client_settings()
        seconds = min(TIMEOUT_SECONDS, settings.connect_timeout_seconds)
        return dial(replace(settings, connect_timeout_seconds=seconds), settings.login)

    def _on_failure(self, error: ClientError) -> None:
        self._last_failure = error
        if isinstance(error, AuthenticationError):
            # Repeated failures would lock the user out.
            self._suspended_until = inf
        elif not isinstance(error, ServerError | InvalidCallError):
            self._suspended_until = time.monotonic() + _BACKOFF_SECONDS

    def on_reply(self, command: Command, reply: Reply) -> None:
        """Resume the checks after a new login."""
        if isinstance(command, Auth) and isinstance(reply, Ok):
            self._suspended_until = 0.0
