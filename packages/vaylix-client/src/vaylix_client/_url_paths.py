"""URLs such as s3://bucket/dump.json that stand where a path is expected. Pure.

The system takes such a text for a path below a folder `s3:`. That may have been in use, so it only
gets a warning. No message may hold the credentials in it.
"""

from __future__ import annotations

import re
from typing import Final

# A single letter is a drive of Windows.
_URL: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]++)://")


def scheme_of(path: str | None) -> str | None:
    """Return the scheme of a path that is written as a URL; None for any other."""
    url = _URL.match(path or "")
    return url[1] if url else None


def local_path_warning(what: str, path: str | None) -> str:
    """Return the warning for a URL given as a local path; empty for any other path."""
    if (scheme := scheme_of(path)) is None:
        return ""
    return (
        f"{what} takes a local path, so {scheme}://... names the folder {scheme}: in the current "
        "directory; use a local file, and transfer it with another program"
    )
