"""Errors of the operating system: their texts, and how to tell them from other errors."""

from __future__ import annotations

import socket
import ssl

from vaylix_client._base.platform import error_text


class DeadlineError(TimeoutError):
    """A timeout of the client itself, which no handler of a signal has raised."""


def is_from_system(error: OSError) -> bool:
    """Return false for what the handler of a signal raised, which mostly is a bare TimeoutError."""
    return error.errno is not None or isinstance(error, ssl.SSLError)


def describe_os_error(error: OSError) -> str:
    """Return the system's text with its number, as the published client prints it."""
    if isinstance(error, ssl.SSLError):
        return error.reason or str(error)
    if error.errno is None or error.strerror is None or isinstance(error, socket.gaierror):
        return error.strerror or str(error) or type(error).__name__
    # asyncio writes its own sentence into strerror; the system's text is the stable one.
    return f"{error_text(error.errno, error.strerror)} (os error {error.errno})"
