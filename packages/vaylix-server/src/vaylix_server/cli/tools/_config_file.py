"""`--config` of the tools: the server's file fills the options that no flag or variable gives.

A process may inherit `VAYLIX_CONFIG` while it works on a copy or a restored directory. Such a
directory gets only the key from the file, unless its own key opens it.
"""

from __future__ import annotations

import os
from functools import wraps
from typing import TYPE_CHECKING, NamedTuple

import click
from click.core import ParameterSource

from vaylix_protocol.internal import say
from vaylix_server.builtin.storage_wal import KEY_FILE_NAME
from vaylix_server.cli.protocol_flags import declared_choices
from vaylix_server.errors import SettingsError
from vaylix_server.settings import Settings
from vaylix_server.settings.quoting import read_path
from vaylix_server.settings.reading import (
    CONFIG_VARIABLE,
    flag_of,
    read_file_settings,
    settings_from_text,
    variable_of,
)
from vaylix_server.settings.refusals import RAISE_FIRST, Refusals
from vaylix_storage import FileKeyProvider, Keyring, RealVfs
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from vaylix_server.settings import Configuration


_KEY_SETTINGS = frozenset(("key_provider", "key_file"))
_HISTORY_SETTINGS = frozenset(("wal_archive_dir", "audit_log_path"))
_SETTINGS = ("data_dir", "backup_url", "backup_key_file", *_HISTORY_SETTINGS, *_KEY_SETTINGS)


class Taken(NamedTuple):
    """The options that the file has filled."""

    names: frozenset[str] = frozenset()
    # The file's `data-dir`, even if the tool works on another directory.
    data_dir: object = None
    # Only the variable names the file, and the directory is given without it.
    is_implicit: bool = False
    # The file's `wal-archive-dir`, even if the tool does not read it.
    archive: object = None


config_flag = click.option(
    "--config",
    metavar="PATH",
    expose_value=False,
    callback=lambda ctx, _param, path: ctx.meta.update(config=path),
    help=f"The server's TOML file; flags and variables override it. ({CONFIG_VARIABLE})",
)


def configured(command: Callable[..., None], unless: str = "") -> Callable[..., None]:
    """Add `--config` to a tool that needs a data directory, or else the parameter `unless`."""

    @wraps(command)
    def run(**given: object) -> None:
        ctx = click.get_current_context()
        given |= _from_file(ctx)
        if "data_dir" in given and given["data_dir"] is None and not given.get(unless):
            raise click.UsageError("Missing option '--data-dir', or a --config file with data-dir.")
        command(**given)

    return config_flag(run)


def taken_from_file() -> Taken:
    """Return which options of the running tool come from the file."""
    taken: Taken = click.get_current_context().meta.get(__name__, Taken())
    return taken


def server_configuration(
    *, needs_passwords: bool = True, refusals: Refusals = RAISE_FIRST
) -> Configuration:
    """Return all that a server would start with. Raises `SettingsError`."""
    ctx = click.get_current_context()
    read: Callable[..., Configuration] = ctx.find_root().obj
    return read(config_path(ctx), needs_passwords=needs_passwords, refusals=refusals)


def disabled_plugins() -> list[str]:
    """Return the plugins that a server would not load. Raises `SettingsError`."""
    text = configured_text("disable_plugins")
    return list(settings_from_text({"disable_plugins": text}, {}).disabled_plugins)


def configured_text(name: str) -> str:
    """Return a setting from its variable or else the file, or ""; raises `SettingsError`."""
    text = os.environ.get(variable_of(name))
    path = config_path(click.get_current_context()) or os.environ.get(CONFIG_VARIABLE)
    if text is None and path:
        text = str(read_file_settings(path, [name]).get(name, ""))
    return text or ""


def data_dir_variable() -> str:
    """Return the directory that the environment names, or ""."""
    return read_path(os.environ.get("VAYLIX_DATA_DIR", ""), "VAYLIX_DATA_DIR")


def is_same(directory: Path, other: object) -> bool:
    """Return whether a setting, which may be unset, names this directory."""
    return bool(other) and os.path.realpath(str(other)) == os.path.realpath(directory)


def config_path(ctx: click.Context) -> str | None:
    """Return `--config` behind the name of the tool, or else in front of it."""
    behind: str | None = ctx.meta.get("config")
    return ctx.find_root().params.get("config") if behind is None else behind


def _from_file(ctx: click.Context) -> dict[str, object]:
    flag = config_path(ctx)
    path = (os.environ.get(CONFIG_VARIABLE) or None) if flag is None else flag
    if path is None:
        return {}
    directory: Path | None = ctx.params.get("data_dir") or ctx.params.get("source_dir")
    is_implicit = flag is None and directory is not None
    try:
        found = read_file_settings(path, _SETTINGS, declared_choices)
    except SettingsError as error:
        if not is_implicit:
            raise
        say(f"warning: {CONFIG_VARIABLE} is ignored: {error}")
        return {}
    names = {name for name in found if ctx.get_parameter_source(name) is ParameterSource.DEFAULT}
    provider = str(found.get("key_provider")).lower()
    if provider in {"file", "env"}:
        found["key_provider"] = provider
    # These two exclude each other, so either overrides both.
    if ctx.params.get("key_provider") == "env" or (
        provider == "env" and ctx.params.get("key_file")
    ):
        names -= _KEY_SETTINGS
    if directory is not None and is_implicit:
        names -= _unfit(names, directory, found.get("data_dir"), ctx.params.get("key_file"))
    archive = found.get("wal_archive_dir")
    ctx.meta[__name__] = Taken(frozenset(names), found.get("data_dir"), is_implicit, archive)
    return {name: found[name] for name in names}


def _unfit(names: set[str], directory: Path, data_dir: object, key_file: Path | None) -> set[str]:
    """Return the settings of an inherited file that a tool must not apply to this directory."""
    is_own = is_same(directory, data_dir or data_dir_variable() or Settings.data_dir)
    unfit = set() if is_own else names & _HISTORY_SETTINGS
    for name in sorted(unfit):
        say(
            f"note: {flag_of(name)[2:]} of {CONFIG_VARIABLE} is not applied to {directory}; "
            "pass --config to apply it"
        )
    provider = FileKeyProvider(key_file or directory / KEY_FILE_NAME, vfs=RealVfs())
    try:
        Keyring.load(directory / "keyring.bin", vfs=RealVfs(), provider=provider)
    except StorageError:
        return unfit
    return unfit | _KEY_SETTINGS
