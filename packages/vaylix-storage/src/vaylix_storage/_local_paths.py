"""Refuses a URL, such as s3://bucket/data, that a program gives as a path.

This package does not depend on vaylix-protocol, whose `path_refusal` has the same rule.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from os import PathLike


def local_path(path: str | PathLike[str], what: str) -> Path:
    """Return the path of the argument `what`; ValueError, with only the scheme, for a URL."""
    if isinstance(path, str) and (url := re.match(r"([A-Za-z][A-Za-z0-9+.-]++)://", path)):
        raise ValueError(
            f"{what} takes a local path, not a URL such as {url[1]}://...; if an earlier release "
            f"has made a local folder `{url[1]}:` of it, put ./ in front to name that folder"
        )
    return Path(path)
