"""Parsing of what the user types. Text that cannot be read raises `InputError`."""

from __future__ import annotations

import re
from typing import Final

from vaylix_protocol.times import parse_duration

_LIFETIME_SECONDS_MAX: Final = 100 * 365 * 86_400
_NAME: Final = r"""(?:"(?:[^"\\]|\\.)*"|'[^']*'|\S+)"""
_BEFORE_PASSWORD: Final = re.compile(
    rf"\s*(?:auth\s+{_NAME}\s+|(?P<user>(?:create|alter)\s+user\s+{_NAME}\s+)(?:password\s+)?)",
    re.IGNORECASE,
)


class InputError(Exception):
    """The input is refused. The message says why; the prompt or form stays open and shows it."""


def required(text: str, what: str) -> str:
    """Return `text`, which must not be blank."""
    if not text.strip():
        raise InputError(f"Enter {what}.")
    return text


def parse_lifetime(text: str) -> int | None:
    """Return the seconds of `90`, `10m` or `1h30m`; `None` for `never`."""
    words = text.strip().lower()
    if words == "never":
        return None
    if words.isdecimal():
        words += "s"
    if (lifetime_ms := parse_duration(words)) is None:
        raise InputError(f'"{text}" is not a lifetime. Examples: 90, 10m, 1h30m, 7d, never.')
    seconds, rest = divmod(lifetime_ms, 1000)
    if rest or not 1 <= seconds <= _LIFETIME_SECONDS_MAX:
        raise InputError("A lifetime is a whole number of seconds, from 1 s to 100 years.")
    return seconds


def parse_address(text: str) -> str:
    """Return `HOST:PORT` without surrounding spaces."""
    found = re.fullmatch(r"(?:\[[^\]\s]+\]|[^\s:/]+):([0-9]{1,5})", text.strip())
    if found is None or not 0 < int(found[1]) < 65_536:
        raise InputError(f'"{text}" is not HOST:PORT. Example: db4:9173.')
    return found[0]


def password_start(line: str) -> int | None:
    """Return where the password of a command line begins; `None` if it has none.

    After a misspelled `password` keyword, everything behind the user's name counts.
    """
    found = _BEFORE_PASSWORD.match(line)
    if found is None:
        return None
    is_in_keyword = found.end() == found.end("user") and "password".startswith(
        line[found.end() :].lower()
    )
    return None if is_in_keyword else found.end()
