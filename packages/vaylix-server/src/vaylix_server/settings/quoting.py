"""Quotes, whitespace and `~` that no shell has dealt with.

`docker --env-file` keeps quotes, a file from Windows adds a CR, and a TOML file or `--flag=~/path`
keeps the tilde. A refusal shows no value, since any setting may have been given a secret.
"""

from __future__ import annotations

import os.path
from typing import Final

from vaylix_protocol.paths import path_refusal
from vaylix_server.errors import SettingsError

_QUOTES: Final = ("'", '"')
_CAUSE: Final = "`docker --env-file` is the usual cause, since it keeps the quotes of its file"


def is_quoted(text: str) -> bool:
    """Return whether a pair of quotes encloses the text."""
    return len(text) > 1 and text[0] in _QUOTES and text[0] == text[-1]


def has_stray_ends(text: str) -> bool:
    """Return whether the text begins or ends with whitespace or a quote."""
    return text != text.strip() or text.startswith(_QUOTES) or text.endswith(_QUOTES)


def read_word(text: str, source: str) -> str:
    """Return a value that is no path, without the whitespace around it. Raises `SettingsError`."""
    if is_quoted(text.strip()):
        raise SettingsError(f"the value of {source} is in quotes; remove them. {_CAUSE}")
    return text.strip()


def read_path(text: str, source: str) -> str:
    """Return a local path, with `~` expanded. Raises `SettingsError` for an ambiguous one."""
    if (refusal := path_refusal(text, source)) is not None:
        raise SettingsError(refusal)
    is_stray = text != text.strip() or text.startswith(_QUOTES)
    # Earlier releases have used the literal name, and the corrected one would hide those data.
    if (is_stray or text.startswith("~")) and os.path.lexists(text):
        remedy = "put ./ in front" if text == text.rstrip() else "rename it, and give the new name"
        raise SettingsError(
            f"{source}: {text!r} exists under that literal name; to use it, {remedy}"
        )
    if is_stray:
        raise SettingsError(
            f"the path of {source} has quotes or whitespace around it; remove them. {_CAUSE}"
        )
    path = os.path.expanduser(text)  # noqa: PTH111 - that of Path raises without a home
    if path.startswith("~"):
        raise SettingsError(f"the `~` of {source} names no home directory; write the path in full")
    return path
