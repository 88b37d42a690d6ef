"""Quotes, whitespace and `~` that no shell has dealt with, and URLs given as paths.

`docker --env-file` keeps quotes, a file from Windows adds a CR, and a TOML file or `--flag=~/path`
keeps the tilde. Earlier releases took all of these literally, so whatever they may have created
under the literal text keeps it.
"""

from __future__ import annotations

import os.path
import re
from typing import Final, NamedTuple

_QUOTES: Final = ("'", '"')
_URL: Final = re.compile(r"[\s'\"]*([A-Za-z][A-Za-z0-9+.-]+)://")


class ReadPath(NamedTuple):
    """A path, and what an operator should know about how it was read."""

    text: str
    warning: str | None = None


def unwrapped(text: str) -> str:
    """Return the text without the whitespace and the pairs of quotes around it."""
    text = text.strip()
    while len(text) > 1 and text[0] in _QUOTES and text[0] == text[-1]:
        text = text[1:-1].strip()
    return text


def has_stray_ends(text: str) -> bool:
    """Return whether the text begins or ends with whitespace or a quote."""
    return text != text.strip() or text.startswith(_QUOTES) or text.endswith(_QUOTES)


def read_path(text: str, source: str) -> ReadPath:
    """Return the path that was meant, or the literal one if that exists."""
    path = _read_local_path(text, source)
    if (url := _URL.match(text)) is None:
        return path
    # All of a URL but its scheme can hold credentials, so no warning may quote the text.
    return ReadPath(
        path.text,
        f"{source} takes a local path, not a URL, so `{url[1]}://...` means the local folder "
        f"`{url[1]}:`; give a local path, or use --backup-url for a backup in an object store",
    )


def _read_local_path(text: str, source: str) -> ReadPath:
    bare = unwrapped(text)
    meant = os.path.expanduser(bare)  # noqa: PTH111 - that of Path raises without a home
    if meant != text and os.path.lexists(text):
        return ReadPath(
            text,
            f"{source}: the literal path {text!r} exists and is used; to use {meant!r}, move it "
            "there",
        )
    if has_stray_ends(meant):
        return ReadPath(meant, f"{source}: the unmatched quote in {meant!r} is part of the path")
    if meant.startswith("~"):
        return ReadPath(meant, f"{source}: {meant!r} names no home directory, so `~` is literal")
    if bare != text:
        return ReadPath(meant, f"{source}: the quotes or whitespace around {text!r} are ignored")
    return ReadPath(meant)
