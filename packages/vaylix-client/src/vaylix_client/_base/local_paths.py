"""The paths of local files that a caller names."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from vaylix_client.errors import configuration_error
from vaylix_protocol.paths import path_refusal

if TYPE_CHECKING:
    from os import PathLike


def local_path(path: str | PathLike[str], what: str) -> Path:
    """Return the path that the option `what` was given. Raise `ConfigurationError` for a URL."""
    if isinstance(path, str) and (refusal := path_refusal(path, what)) is not None:
        raise configuration_error(refusal)
    return Path(path)
