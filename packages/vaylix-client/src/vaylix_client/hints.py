"""Likely causes of a failure to connect, worded once for the libraries and all commands."""

from __future__ import annotations

from typing import Final

from vaylix_protocol import ErrorCode

__all__ = ["DEFAULT_LOGIN_HINT", "TLS_HINT", "login_hint"]

DEFAULT_LOGIN_HINT: Final = (
    "no password was given, so the default one was tried; repeated failures lock the user out"
)
TLS_HINT: Final = "the server probably expects TLS"


def login_hint(code: str, *, is_default: bool) -> str:
    """Return what to add to the refusal of a login with this code; empty if nothing."""
    is_refused = code in {ErrorCode.AUTH_FAILED.code, ErrorCode.LOCKED_OUT.code}
    return DEFAULT_LOGIN_HINT if is_default and is_refused else ""
