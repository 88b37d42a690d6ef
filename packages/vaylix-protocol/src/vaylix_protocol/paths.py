"""Refuses a URL, such as s3://bucket/dumps, that stands where a local path is expected. Pure.

The system would take it for a path below a folder `s3:`, which is lost with the machine.
"""

from __future__ import annotations

import re
from typing import Final

__all__ = ["path_refusal"]

# A single letter is a drive of Windows.
_URL: Final = re.compile(r"[\s'\"]*+([A-Za-z][A-Za-z0-9+.-]++)://")


def path_refusal(text: str, what: str) -> str | None:
    """Return why the option `what` cannot take `text` as a local path, or None if it can.

    The message shows only the scheme of a URL, since all the rest can hold credentials.
    """
    if (url := _URL.match(text)) is not None:
        return (
            f"{what} takes a local path, not a URL such as {url[1]}://...; if an earlier release "
            f"has made a local folder `{url[1]}:` of it, put ./ in front to name that folder"
        )
    return f"{what} takes a path without NUL characters; remove them" if "\0" in text else None
