"""From flags, variables and a file to settings.

A field `max_key_bytes` is the flag `--max-key-bytes`, the variable `VAYLIX_MAX_KEY_BYTES`, and
`max-key-bytes` in the TOML file that `--config` names. The command line wins over the environment,
the environment over the file, the file over the default.
"""

from __future__ import annotations

import dataclasses
import re
import tomllib
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from vaylix_protocol.text_files import TextFileError, decode_text
from vaylix_server.errors import SettingsError
from vaylix_server.settings._settings import Settings
from vaylix_server.settings.kinds import Number, Switch

if TYPE_CHECKING:
    from collections.abc import Mapping

__all__ = ["Configuration", "flag_of", "read_configuration", "settings_from_text", "variable_of"]

CONFIG_VARIABLE = "VAYLIX_CONFIG"
# Rejected with the `memory` backend, where they would suggest durability.
_DISK_SETTINGS = (
    "wal_sync",
    "wal_segment_size_bytes",
    "wal_retain_segments",
    "wal_retain_bytes",
    "wal_retain_seconds",
    "wal_archive_dir",
    "snapshot_retain",
    "snapshot_retain_seconds",
    "key_provider",
    "key_file",
)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Configuration:
    """Settings, and the source of each."""

    settings: Settings
    # By field: the flag, variable or file that gave it. What is missing has its default.
    origins: Mapping[str, str]
    # What an operator should know, for the log.
    notes: tuple[str, ...]


class _Given(NamedTuple):
    """A value, and the flag, variable or file that gave it; those of a higher rank win."""

    value: object
    source: str
    rank: int


def flag_of(name: str) -> str:
    """Return the flag of a field."""
    return "--" + name.replace("_", "-")


def variable_of(name: str) -> str:
    """Return the environment variable of a field."""
    return "VAYLIX_" + name.upper()


def settings_from_text(flags: Mapping[str, str], environ: Mapping[str, str]) -> Settings:
    """Return the settings of `read_configuration`."""
    return read_configuration(flags, environ).settings


def read_configuration(
    flags: Mapping[str, str], environ: Mapping[str, str], config: str | None = None
) -> Configuration:
    """Build the settings from texts: `flags` by field name, `environ` by variable.

    `config` is the path of a TOML file, by default that of the variable `VAYLIX_CONFIG`. Raises
    `SettingsError` naming the flag, variable or file, the value, and what would be accepted.
    """
    notes: list[str] = []
    port = environ.get("VAYLIX_PORT", "")
    if re.match(r"(tcp|udp|sctp)://", port):
        environ = {name: text for name, text in environ.items() if name != "VAYLIX_PORT"}
        notes.append(f"VAYLIX_PORT={port} comes from a Kubernetes service and is ignored")
    config = environ.get(CONFIG_VARIABLE) if config is None else config
    file = {} if config is None else _read_file(Path(config))
    given: dict[str, _Given] = {}
    for setting in dataclasses.fields(Settings):
        variable = variable_of(setting.name)
        sources = (
            (file, setting.name, f"{flag_of(setting.name)[2:]} in {config}"),
            (environ, variable, variable),
            (flags, setting.name, flag_of(setting.name)),
        )
        for rank, (texts, key, source) in reversed(tuple(enumerate(sources))):
            if key in texts:
                given[setting.name] = _Given(_parse(setting, texts[key], source), source, rank)
                break
    _refuse_disk_settings_in_memory(given)
    _read_secret_file(given, notes, "password", "password")
    _read_secret_file(given, notes, "data_engine_url", "URL")
    settings = Settings(
        **{name: one.value for name, one in given.items()}  # type: ignore[arg-type]  # As parsed.
    )
    if settings.max_value_bytes > settings.max_request_payload_bytes:
        notes.append(
            f"--max-value-bytes {settings.max_value_bytes} is more than one request can carry; "
            "set --max-request-payload-bytes above it, too"
        )
    origins = {name: one.source for name, one in given.items()}
    return Configuration(settings=settings, origins=origins, notes=tuple(notes))


def _parse(setting: dataclasses.Field[object], text: str, source: str) -> object:
    try:
        return setting.metadata["kind"].parse(text)
    except ValueError as error:
        shown = repr(text) if setting.repr else "***"
        raise SettingsError(f"invalid value {shown} for {source}: {error}") from None


def _read_text(path: Path, what: str) -> str:
    try:
        return decode_text(path.read_bytes(), f"{what} {path}")
    except OSError as error:
        raise SettingsError(f"cannot read {what} {path}: {error.strerror}") from None
    except TextFileError as error:
        raise SettingsError(str(error)) from None


def _read_file(path: Path) -> dict[str, str]:
    """Return the texts of a TOML file by field name."""
    try:
        table = tomllib.loads(_read_text(path, "the configuration file"))
    except tomllib.TOMLDecodeError as error:
        raise SettingsError(f"the configuration file {path} is not TOML: {error}") from None
    kinds = {
        flag_of(setting.name)[2:]: (setting.name, setting.metadata["kind"])
        for setting in dataclasses.fields(Settings)
    }
    texts = {}
    for key, value in table.items():
        if key not in kinds:
            raise SettingsError(
                f"unknown setting {key!r} in {path}; settings are named like their flags, "
                "without the leading --"
            )
        name, kind = kinds[key]
        type_, expected = {
            Number: (int, "a whole number"),
            Switch: (bool, "true or false"),
        }.get(type(kind), (str, "a quoted string"))
        # A bool is an int, too.
        if type(value) is not type_:
            raise SettingsError(f"{key} in {path} must be {expected}")
        texts[name] = str(value).lower() if type_ is bool else str(value)
    return texts


def _refuse_disk_settings_in_memory(given: Mapping[str, _Given]) -> None:
    backend = given.get("storage_backend")
    if backend is None or backend.value != "memory":
        return
    for name in _DISK_SETTINGS:
        if name in given:
            raise SettingsError(
                f"{given[name].source} cannot be used with --storage-backend memory, which "
                "persists nothing; remove one of them"
            )


def _read_secret_file(given: dict[str, _Given], notes: list[str], name: str, what: str) -> None:
    """Read a secret from its file, unless a source of higher rank gives the secret itself."""
    file, secret = given.get(f"{name}_file"), given.get(name)
    if file is None:
        return
    if secret is not None and secret.rank == file.rank:
        raise SettingsError(f"{secret.source} and {file.source} are mutually exclusive")
    if secret is not None and secret.rank > file.rank:
        del given[f"{name}_file"]
        return
    path = Path(str(file.value))
    text = _read_text(path, f"the {what} file").split("\n", 1)[0].rstrip("\r")
    if not text:
        raise SettingsError(f"the {what} file {path} is empty")
    if text != text.strip():
        notes.append(f"the {what} in {path} begins or ends with whitespace, which is part of it")
    given[name] = file._replace(value=text)
