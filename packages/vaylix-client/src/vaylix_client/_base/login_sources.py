"""Where the shell and the console find a user and a password.

The first source that has a value wins: flag, then URL, then context, then environment.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_client._base.secret_files import secret_in
from vaylix_client.errors import configuration_error

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from vaylix_client._base.settings import ConnectOptions
    from vaylix_client.url import ConnectionUrl


def login_options(
    url: ConnectionUrl,
    context_file: Path | None,
    environment: Mapping[str, str],
    *,
    has_data_dir: bool,
    user: str | None,
    password: str | None = None,
    password_file: str | None,
    token_file: str | None,
) -> ConnectOptions:
    """Return the user, and the password or token file, that win over those of the URL.

    `context_file` is the password file of the context. The keywords are the flags.
    """
    check_exclusive(
        {"--password": password, "--password-file": password_file, "--token-file": token_file}
    )
    if has_data_dir and not user:
        # Beside a data directory, the variables usually configure the server. Its first password
        # may be outdated, and a locked-out administrator needs this way in.
        environment = {}
    options: ConnectOptions = {}
    if name := user or (None if url.user else environment.get("VAYLIX_USER")):
        options["user"] = name
    if password is not None:
        options["password"] = password
    elif password_file is not None:
        options["password"] = secret_in(password_file)
    elif token_file is not None:
        options["token_file"] = token_file
    elif url.password is None and url.token_file is None:
        options |= _stored_secret(context_file, environment)
    return options


def check_exclusive(flags: Mapping[str, object]) -> None:
    """Raise `ConfigurationError` if several of these flags have a value other than `None`."""
    names = [name for name, value in flags.items() if value is not None]
    if len(names) > 1:
        raise configuration_error(f"{' and '.join(names)} exclude each other; give one of them")


def _stored_secret(context_file: Path | None, environment: Mapping[str, str]) -> ConnectOptions:
    if context_file is not None:
        return {"password": secret_in(context_file)}
    if password := environment.get("VAYLIX_PASSWORD"):
        return {"password": password}
    if file := environment.get("VAYLIX_PASSWORD_FILE"):
        return {"password": secret_in(file)}
    return {"token_file": file} if (file := environment.get("VAYLIX_TOKEN_FILE")) else {}
