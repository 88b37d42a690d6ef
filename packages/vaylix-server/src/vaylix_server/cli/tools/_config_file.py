"""`--config` of the tools: the server's file fills the options that no flag or variable gives.

A process may inherit `VAYLIX_CONFIG` while it works on a copy or a restored directory. So that
variable counts only for the directory that the server would use. Another directory gets only the
key from the file, and only if it needs that key.
"""

from __future__ import annotations

import os
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import click
from click.core import ParameterSource

from vaylix_server.audit.key import KEY_NAME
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
from vaylix_storage import FileKeyProvider, Keyring, RealVfs
from vaylix_storage.errors import StorageError
from vaylix_storage.offline.internal import is_behind_archive

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from vaylix_server.settings import Configuration
    from vaylix_storage import KeyProvider


_KEY_SETTINGS = frozenset(("key_provider", "key_file"))
_HISTORY_SETTINGS = frozenset(("wal_archive_dir", "audit_log_path"))
_SETTINGS = ("data_dir", "backup_url", "backup_key_file", *_HISTORY_SETTINGS, *_KEY_SETTINGS)


class Taken(NamedTuple):
    """The options that the file has filled."""

    names: frozenset[str] = frozenset()
    # The same names, if the file may be that of another data directory than the tool's.
    for_other_directory: frozenset[str] = frozenset()
    # Only the variable names the file, and the directory is given without it.
    is_implicit: bool = False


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


def server_configuration(*, needs_passwords: bool = True) -> Configuration:
    """Return all that a server would start with. Raises `SettingsError`."""
    ctx = click.get_current_context()
    read: Callable[..., Configuration] = ctx.find_root().obj
    return read(config_path(ctx), needs_passwords=needs_passwords)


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


def opens_keyring(provider: KeyProvider, data_dir: Path) -> bool:
    """Return whether a provider has the wrapping key of a directory."""
    try:
        Keyring.load(data_dir / "keyring.bin", vfs=RealVfs(), provider=provider)
    except StorageError:
        return False
    return True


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
        click.echo(f"warning: {CONFIG_VARIABLE} is ignored: {error}", err=True)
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
    is_other = directory is not None and _is_other(directory, found, is_implicit=is_implicit)
    if directory is not None and is_implicit:
        names -= _unfit(names, directory, found, ctx.params.get("key_file"))
    ctx.meta[__name__] = Taken(frozenset(names), frozenset(names if is_other else ()), is_implicit)
    return {name: found[name] for name in names}


def _is_other(directory: Path, found: Mapping[str, object], *, is_implicit: bool) -> bool:
    """Return whether the file may be that of another directory, whose keys must not change."""
    matches = _matches(directory, found)
    if not matches and is_implicit:
        foreign = _foreign(directory, found)
        return foreign == _HISTORY_SETTINGS or not foreign.isdisjoint(found)
    return not all(matches)


def _matches(directory: Path, found: Mapping[str, object]) -> list[bool]:
    """Return whether each name of the server's directory is this one; the first one wins."""
    variable = read_path(os.environ.get("VAYLIX_DATA_DIR", ""), "VAYLIX_DATA_DIR")
    return [_is_same(directory, each) for each in (variable, found.get("data_dir")) if each]


def _is_same(directory: Path, other: object) -> bool:
    return os.path.realpath(str(other)) == os.path.realpath(directory)


def _foreign(directory: Path, found: Mapping[str, object]) -> frozenset[str]:
    """Return which of archive and audit log in the file belong to another directory."""
    matches = _matches(directory, found) or [True] * _is_same(directory, Settings.data_dir)
    if matches and all(matches):
        return frozenset()
    if matches and not matches[0]:
        return _HISTORY_SETTINGS
    # The server gets its directory from a flag, or the variable may be set for this tool alone. So
    # the directory decides: a copy lacks the audit key, or the archive has gone on without it.
    if not os.path.lexists(directory / KEY_NAME) or _is_behind(directory, found):
        return _HISTORY_SETTINGS
    return frozenset(["audit_log_path"] * os.path.lexists(directory / "audit.log"))


def _is_behind(directory: Path, found: Mapping[str, object]) -> bool:
    archive = found.get("wal_archive_dir")
    try:
        return isinstance(archive, Path) and is_behind_archive(directory, archive, vfs=RealVfs())
    except (StorageError, OSError):
        return True


def _unfit(
    names: set[str], directory: Path, found: Mapping[str, object], key_file: Path | None
) -> set[str]:
    """Return the settings of an inherited file that a tool must not apply to this directory."""
    unfit = names & _foreign(directory, found)
    # A directory without an identity is yet to be migrated, which works without the file's key.
    if not os.path.lexists(directory / "node.json"):
        unfit |= names & _KEY_SETTINGS
    for name in sorted(unfit):
        click.echo(
            f"note: {flag_of(name)[2:]} of {CONFIG_VARIABLE} is not applied to {directory}; "
            "pass --config to apply it",
            err=True,
        )
    own_key = key_file or directory / KEY_FILE_NAME
    # A copy needs the server's key. Any other directory must not report errors about that key.
    is_foreign_key = (
        "key_file" in names
        and _is_other(directory, found, is_implicit=True)
        and found.get("key_provider", "file") == "file"
        and os.path.lexists(own_key)
        and not _opens(found["key_file"], directory)
    )
    return unfit | _KEY_SETTINGS if is_foreign_key or _opens(own_key, directory) else unfit


def _opens(key_file: object, directory: Path) -> bool:
    return opens_keyring(FileKeyProvider(Path(str(key_file)), vfs=RealVfs()), directory)
