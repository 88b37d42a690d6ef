"""Runs the checks of `internal.preflight` for the shell, each on a new connection."""

from __future__ import annotations

import time
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, Final, cast

from vaylix_client._connection.session import Cause
from vaylix_client.blocking._dial import dial
from vaylix_client.blocking._driver import run_steps
from vaylix_client.errors import AuthenticationError, ClientError, ServerError
from vaylix_client.internal.preflight import (
    TIMEOUT_SECONDS,
    operand_warning,
    preflight,
    unchecked_warning,
)
from vaylix_protocol import AlterUserPassword, Auth, Ok

if TYPE_CHECKING:
    from vaylix_client._base.settings import Settings
    from vaylix_client._connection.steps import Poll, Send, Steps
    from vaylix_client.shell._connection import ShellConnection
    from vaylix_protocol import Command, Reply


# After a check without a reply, so that a script does not wait again at each line.
_BACKOFF_SECONDS: Final = 60.0


class Preflight:
    """Checks the commands of one session."""

    def __init__(self, connection: ShellConnection) -> None:
        self._connection = connection
        self._suspended_until = 0.0
        self._last_failure = ""
        # The password that the user has set for itself since the login.
        self._new_password: str | None = None

    def warning(self, command: Command) -> str:
        """Before a command is sent, return the warning for its OK; empty if there is none."""
        if (steps := preflight(command)) is None:
            return operand_warning(command)
        if time.monotonic() < self._suspended_until:
            return unchecked_warning(self._last_failure)
        settings = self._connection.client_settings()
        try:
            return _run(steps, replace(settings, password=self._new_password or settings.password))
        except ClientError as error:
            if isinstance(error, AuthenticationError):
                # Repeated failures would lock the user out.
                self._suspended_until = inf
            elif not isinstance(error, ServerError):
                self._suspended_until = time.monotonic() + _BACKOFF_SECONDS
            self._last_failure = error.message
            return unchecked_warning(self._last_failure)

    def on_reply(self, command: Command, reply: Reply) -> None:
        """Follow the changes of the session's login."""
        match command, reply:
            case Auth(), Ok():
                self._suspended_until, self._new_password = 0.0, None
            case AlterUserPassword(user, password), Ok():
                login = self._connection.client_settings().login
                if login is not None and login[0] == user:
                    self._new_password = password


def _run(steps: Steps[str], settings: Settings) -> str:
    """Run the steps at the first server of the settings; a `Client` would move to the leader."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    link = dial(replace(settings, connect_timeout_seconds=TIMEOUT_SECONDS), settings.login)

    def perform(step: Send | Poll) -> object:
        call = cast("Send", step).call
        (outcome,) = link.exchange_all([call], None, deadline)
        if isinstance(outcome, ClientError):
            raise outcome
        return call.decode(outcome)

    try:
        return run_steps(steps, perform)
    finally:
        link.abort(Cause.io_error("the check has ended"))
