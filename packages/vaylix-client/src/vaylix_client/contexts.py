"""Named contexts: the servers that a person works with, from `~/.config/vaylix/config.toml`.

    context = "test"              # the one that is used when none is named

    [contexts.test]
    urls = ["vaylix://127.0.0.1:9173"]

    [contexts.prod-eu]
    urls = ["vaylix://ada@db1:9173?ssl=true", "vaylix://ada@db2:9173?ssl=true"]
    password_file = "~/.secrets/vaylix"
    critical = true               # shown in another colour
    read_only = true              # commands that change something are refused

The shell and the console share the file.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING

from vaylix_client._base.local_paths import local_path
from vaylix_client._base.os_errors import describe_os_error
from vaylix_client.errors import (
    ConfigurationError,
    configuration_error,
    invalid_file,
    unusable_file,
)
from vaylix_client.url import parse_url
from vaylix_protocol.text_files import TextFileError, read_toml

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_protocol import Command

__all__ = ["Context", "Contexts", "config_file", "read_contexts", "reads_only"]


def reads_only(command: Command) -> bool:
    """Whether a command certainly changes nothing on the server."""
    return command.reads_only


@dataclass(frozen=True, kw_only=True)
class Context:
    """One `[contexts.NAME]` of the file. The URLs lead to the same server or cluster."""

    name: str
    urls: tuple[str, ...] = field(repr=False)
    password_file: Path | None = None
    critical: bool = False
    read_only: bool = False


@dataclass(frozen=True, kw_only=True)
class Contexts:
    """The contexts of the configuration file, and the name of the default one.

    If the file does not exist, there are no contexts.
    """

    file: Path
    by_name: Mapping[str, Context]
    default: str | None = None

    def find(self, name: str | None = None) -> Context | None:
        """Return the context `name`. Without a name, return the default context, or else `None`.

        Raise `ConfigurationError` for a name that the file does not have.
        """
        name = self.default if name is None else name
        if name is None:
            return None
        if name not in self.by_name:
            known = ", ".join(self.by_name) or "none that can be read"
            raise configuration_error(f"{self.file} has no context {name}; it has: {known}")
        return self.by_name[name]


def config_file(environment: Mapping[str, str]) -> Path | None:
    """Return the path of the user's `config.toml`; `None` for a user without a home directory."""
    if Path(environment.get("XDG_CONFIG_HOME", "")).is_absolute():
        return Path(environment["XDG_CONFIG_HOME"], "vaylix", "config.toml")
    home = environment.get("HOME") or environment.get("USERPROFILE")
    return Path(home, ".config", "vaylix", "config.toml") if home else None


def read_contexts(file: Path | None = None) -> Contexts:
    """Read the contexts from the given file, by default from the user's `config_file`.

    A file that is missing, or that the user may not read, gives no contexts. Raise
    `ConfigurationError` for another failure to read it, for invalid content, and for an entry that
    is not known: a misspelt `read_only` must not be ignored.
    """
    file = file or config_file(os.environ)
    if file is None:
        return Contexts(file=Path(), by_name={})
    try:
        with file.open("rb") as stream:
            content = read_toml(stream, str(file))
    except TextFileError as error:
        raise invalid_file(str(error)) from None
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        # `sudo -u` can leave the home of another user in the environment.
        return Contexts(file=file, by_name={})
    except OSError as error:
        raise unusable_file(f"{file}: {describe_os_error(error)}") from error
    tables = content.pop("contexts", {})
    default = content.pop("context", None)
    if content or not isinstance(tables, dict) or not isinstance(default, str | None):
        raise invalid_file(f'{file} must consist of context = "NAME" and tables [contexts.NAME]')
    by_name = {name: _context(file, name, table) for name, table in tables.items()}
    return Contexts(file=file, by_name=by_name, default=default)


def _context(file: Path, name: str, table: object) -> Context:
    where = f"{file}, context {name}"
    if not isinstance(table, dict):
        raise invalid_file(f"{where}: it must be a table [contexts.{name}]")
    known = {entry.name for entry in fields(Context)} - {"name"}
    if not table.keys() <= known:
        unknown = ", ".join(sorted(table.keys() - known))
        raise invalid_file(f"{where}: unknown {unknown}; known are {', '.join(sorted(known))}")
    urls = table.get("urls")
    if not isinstance(urls, list) or not urls or not all(isinstance(url, str) for url in urls):
        raise invalid_file(f'{where}: urls must be a list such as ["vaylix://db1:9173"]')
    for url in urls:
        try:
            parse_url(url)
        except ConfigurationError as error:
            error.hint = f"correct it in {where}"
            raise
    secret = table.get("password_file")
    if not isinstance(secret, str | None):
        raise invalid_file(f"{where}: password_file must be a path in quotes")
    switches = {key: table.get(key, False) for key in ("critical", "read_only")}
    if not all(isinstance(value, bool) for value in switches.values()):
        raise invalid_file(f"{where}: critical and read_only must be true or false")
    path = None
    if secret is not None:
        named = local_path(secret, f"{where}: password_file")
        path = file.parent / os.path.expanduser(named)  # noqa: PTH111 - that of Path can raise
    return Context(name=name, urls=tuple(urls), password_file=path, **switches)
