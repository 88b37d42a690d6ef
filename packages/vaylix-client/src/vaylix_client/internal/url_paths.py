"""Checks the paths among the flags of shell and console for URLs."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from vaylix_client._url_paths import local_path_warning, scheme_of
from vaylix_client.errors import connect_error

if TYPE_CHECKING:
    from collections.abc import Mapping

_VARIABLES: Final = ("VAYLIX_PASSWORD_FILE", "VAYLIX_TOKEN_FILE")


def check_paths(flags: Mapping[str, str | None], environment: Mapping[str, str]) -> list[str]:
    """Return a warning for each URL among the paths of flags and variables.

    Raise `ConnectError` for a URL in `--data-dir` that is no directory: it would appear, with
    any credentials, as the address of the server in all messages about the connection.
    """
    directory = flags.get("--data-dir") or ""
    if (scheme := scheme_of(directory)) and not Path(directory).is_dir():
        why = "--data-dir takes a local directory, not a URL"
        raise connect_error(f"{scheme}://...", why, "name a server with --url")
    paths = {**flags, **{name: environment.get(name) for name in _VARIABLES}}
    return list(filter(None, (local_path_warning(name, path) for name, path in paths.items())))
