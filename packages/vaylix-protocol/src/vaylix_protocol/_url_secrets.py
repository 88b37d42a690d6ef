"""Keeps the secrets of URLs out of messages and records."""

from __future__ import annotations

import re
from typing import Final

# What follows a scheme; a single letter is a drive of Windows. As a path, a URL has lost a slash.
# The exceptions are the forms that usage messages show.
_START: Final = r":/(?!/\[(?i:user)|/USER:PASSWORD@)"
_REST: Final = re.compile(
    rf"(?<=[\w+.-]{{2}}){_START}"
    # A colon without a port begins a password, which may have spaces up to an `@`. That search ends
    # at the next `:/`, so no two URLs search the same text.
    r"(?P<rest>(?:/?[^\s/:\[]*+:(?!\s|(?:\d{1,5}|PORT)(?![\w-]))(?:(?!:/).){0,256}@)?\S+)"
)
# A URL in quotes, whose end is known. Python 3.11.2 mismatches its group if that is possessive.
_QUOTED: Final = re.compile(
    rf"""(['"])(?<!\\.)[\w+.-]{{2,32}}{_START}(?P<rest>(?:\\.|(?!\1)[^\\\n])*\1)"""
    r"(?=[:;,.]?(?!\S))"
)
# The name of a parameter, unless its value is a path: `key` also names the file of a TLS key.
_PARAMETER: Final = re.compile(r"[?&;#](?!key=(?:[/.~]|FILE))([\w.-]++)=")
_SECRET_NAME: Final = re.compile(
    r"passw|secret|(pass|pwd|token|sig|signature|credentials?|key)$", re.IGNORECASE
)
_PUNCTUATION: Final = re.compile(r"[\"'`]?[:;,]?$")


def without_credentials(text: str) -> str:
    """Return the text with `SCHEME://...` for each URL that has a user or a secret parameter.

    A URL ends at its closing quote, or else at the first whitespace behind its password.
    The time is linear in the length of the text.
    """
    return _REST.sub(_shown, _QUOTED.sub(_shown, text)) if ":/" in text else text


def _shown(url: re.Match[str]) -> str:
    rest = url["rest"].removeprefix("/")
    login = rest.rpartition("@")[0]
    # Without a colon, an `@` behind a slash belongs to the path.
    has_login = ":" in login or (bool(login) and "/" not in login.partition("@")[0])
    names = (name for name in _PARAMETER.findall(rest) if not name.endswith("_file"))
    if has_login or any(map(_SECRET_NAME.search, names)):
        return f"{url[0].partition(':')[0]}://...{_PUNCTUATION.findall(rest[-2:])[0]}"
    return url[0]
