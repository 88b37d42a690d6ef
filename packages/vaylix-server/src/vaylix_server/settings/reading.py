"""From flags, variables and a file to settings.

A field `max_key_bytes` is the flag `--max-key-bytes`, the variable `VAYLIX_MAX_KEY_BYTES`, and
`max-key-bytes` in the TOML file that `--config` names. The command line wins over the environment,
the environment over the file, the file over the default.
"""

from __future__ import annotations

import dataclasses
import os.path
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, NamedTuple

from vaylix_protocol import without_credentials
from vaylix_protocol.text_files import TextFileError, read_secret, read_toml
from vaylix_server.errors import SettingsError
from vaylix_server.settings._settings import Settings, settings_of
from vaylix_server.settings.kinds import Choice, Number, PathText, Switch, Text, switch_value
from vaylix_server.settings.quoting import has_stray_ends, is_quoted, read_path, read_word
from vaylix_server.settings.refusals import RAISE_FIRST, REFUSED, Refusals
from vaylix_server.settings.units import unit_of
from vaylix_server.settings.unknown_names import (
    is_kubernetes_port,
    mistyped_name,
    nearest_name,
    unknown_variables,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    from vaylix_server.settings.kinds import Kind


CONFIG_VARIABLE = "VAYLIX_CONFIG"
_KEPT = "begins or ends with whitespace or quotes, which are part of it"
# Rejected with the `memory` backend, where they would suggest durability.
_DISK_SETTINGS = (
    "wal_sync",
    "wal_segment_size_bytes",
    "wal_retain_segments",
    "wal_retain_bytes",
    "wal_retain_seconds",
    "wal_archive_dir",
    "wal_archive_retain_seconds",
    "snapshot_retain",
    "snapshot_retain_seconds",
    "key_provider",
    "key_file",
)
# Names that are stored, or that other nodes compare: a change would make another user or node.
_VERBATIM_SETTINGS = ("user", "node_id", "replication_group_id", "replication_user")
# The image and the systemd unit set their variables, which the operator does not see.
_PRESET_SETTINGS = ("data_dir", "bind")
_PASSWORDS = {"password": "password", "replication_password": "replication password"}
_TOML_TYPES: dict[type, tuple[tuple[type, ...], str]] = {
    Number: ((int, str), "a whole number"),
    Switch: ((bool, int, str), "true or false"),
    Choice: ((str, bool), "a quoted string"),
    Text: ((str,), "a quoted string"),
    PathText: ((str,), "a quoted string"),
}
_FIELDS = {setting.name: setting for setting in dataclasses.fields(Settings)}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Configuration:
    """Settings, and the source of each."""

    settings: Settings
    # By field: the flag, variable or file that gave it. What is missing has its default.
    sources: Mapping[str, str]
    # What an operator should know, for the log.
    notes: tuple[str, ...]
    # Why a server must not start. Tools still work, since they may lack the server's flags.
    faults: tuple[str, ...] = ()
    # The fields for which a flag or a variable contradicts the file.
    overruled: tuple[str, ...] = ()

    def check(self, refusals: Refusals = RAISE_FIRST) -> None:
        """Raise `SettingsError` if a server would ignore what a variable or the file asks for."""
        refusals.add(self.faults)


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
    flags: Mapping[str, str],
    environ: Mapping[str, str],
    config: str | None = None,
    *,
    declared: Callable[[str], Mapping[str, Kind]] | None = None,
    needs_passwords: bool = True,
    earlier: Settings | None = None,
    refusals: Refusals = RAISE_FIRST,
) -> Configuration:
    """Build the settings from texts: `flags` by field name, `environ` by variable.

    `config` is the path of a TOML file, by default that of the variable `VAYLIX_CONFIG`. Raises
    `SettingsError` naming the flag, variable or file, the value, and what would be accepted.

    `declared` gets the value of `--disable-plugins`, and returns the settings of wire protocols,
    named like fields. It loads plugins, so it is called only if some name is no field.

    Without `needs_passwords`, the password files are not read, and both passwords are placeholders.
    A reload gives the `earlier` settings, whose secrets stay if they came from a pipe.
    If `refusals` collects errors, the settings are good only for further checks.
    """
    notes: list[str] = []
    port = environ.get("VAYLIX_PORT", "")
    if is_kubernetes_port(port):
        environ = {name: text for name, text in environ.items() if name != "VAYLIX_PORT"}
        notes.append(f"VAYLIX_PORT={port} comes from a Kubernetes service and is ignored")
    config = _config_path(config, environ, is_reload=earlier is not None)
    table = {} if config is None else _read_table(Path(config))
    choices: Mapping[str, Kind] = {}
    if declared is not None and _has_unknown((*flags, *table), environ):
        disabled = environ.get("VAYLIX_DISABLE_PLUGINS", _disabled_in(table))
        choices = declared(flags.get("disable_plugins", disabled))
    kinds = {name: setting.metadata["kind"] for name, setting in _FIELDS.items()} | dict(choices)
    unknown = unknown_variables(environ, kinds)
    notes[:0] = unknown.values()
    file = _texts_of(table, kinds, config, refusals)
    given: dict[str, _Given] = {}
    for name in kinds:
        variable = variable_of(name)
        layers = (
            (file, name, f"{flag_of(name)[2:]} in {config}"),
            (environ, variable, variable),
            (flags, name, flag_of(name)),
        )
        for rank, (texts, key, source) in reversed(tuple(enumerate(layers))):
            if key in texts:
                value = REFUSED
                with refusals:
                    value = (
                        _parse_option(choices[name], name, texts[key], source)
                        if name in choices
                        else _parse(_FIELDS[name], texts[key], source, notes)
                    )
                given[name] = _Given(value, source, rank)
                break
        if name not in given and (line := flag_of(name)[2:]) in table:
            # The line has the wrong type.
            given[name] = _Given(REFUSED, f"{line} in {config}", 0)
    chosen = {*flags, *file, *given.keys() - _PRESET_SETTINGS, *(["config"] if config else [])}
    faults = list(_typos({each: environ[each] for each in unknown}, (*kinds, "config"), chosen))
    with refusals:
        faults += _overruled({name: file[name] for name in file.keys() - flags}, environ, config)
    _gather_protocol_options(given, choices)
    with refusals:
        _refuse_disk_settings_in_memory(given)
    if not needs_passwords:
        given["password"] = given["replication_password"] = _Given("-", "a placeholder", 0)
    for name, what in (
        (_PASSWORDS if needs_passwords else {}) | {"data_engine_url": "URL"}
    ).items():
        with refusals:
            _read_secret_file(given, notes, name, what, earlier)
    settings = settings_of({name: one.value for name, one in given.items()}, refusals)
    if not refusals.errors and settings.max_value_bytes > settings.max_request_payload_bytes:
        notes.append(
            f"--max-value-bytes {settings.max_value_bytes} is more than one request can carry; "
            "set --max-request-payload-bytes above it, too"
        )
    sources = {name: one.source for name, one in given.items()}
    overruled = tuple(
        name
        for name, text in file.items()
        if name in sources and text != flags.get(name, environ.get(variable_of(name), text))
    )
    return Configuration(
        settings=settings,
        sources=sources,
        notes=tuple(notes),
        faults=(*faults,),
        overruled=overruled,
    )


def _config_path(flag: str | None, environ: Mapping[str, str], *, is_reload: bool) -> str | None:
    if flag is None and CONFIG_VARIABLE not in environ:
        return None
    source = (environ[CONFIG_VARIABLE], CONFIG_VARIABLE) if flag is None else (flag, "--config")
    path = read_path(*source)
    if is_reload and _is_pipe(Path(path)):
        raise SettingsError(f"{path} is no regular file, so only a restart can read it again")
    return path


def read_file_settings(
    config: str,
    names: Iterable[str],
    declared: Callable[[str], Mapping[str, Kind]] | None = None,
) -> dict[str, object]:
    """Return what a TOML file says for these fields. Raises `SettingsError`.

    The file need not be enough for a start, and the secrets that it names are not read. Unknown
    names are refused only with `declared`, which is that of `read_configuration`.
    """
    table = _read_table(Path(read_path(config, "--config")))
    kinds = {name: setting.metadata["kind"] for name, setting in _FIELDS.items()}
    if declared is None:
        table = {key: value for key, value in table.items() if key.replace("-", "_") in kinds}
    elif _has_unknown(table, {}):
        kinds.update(declared(_disabled_in(table)))
    texts = _texts_of(table, kinds, config, RAISE_FIRST)
    return {
        name: _parse(_FIELDS[name], texts[name], f"{flag_of(name)[2:]} in {config}", [])
        for name in filter(texts.__contains__, names)
    }


def _typos(
    unknown: Mapping[str, str], names: Collection[str], chosen: Collection[str]
) -> Iterator[str]:
    """Yield a fault for each variable that misspells a setting which is not `chosen`."""
    # A secret and its file are one setting.
    settled = {name.removesuffix("_file") for name in chosen}
    for variable, text in unknown.items():
        name = mistyped_name(variable, names)
        asks_for_something = bool(text) and switch_value(text.strip()) is not False
        if name and name.removesuffix("_file") not in settled and asks_for_something:
            # The value may have another unit, or be a secret where the setting takes a path.
            yield (
                f"the variable {variable} is not a setting of the server; unset it, or replace it "
                f"by {variable_of(name)}, with a value in the form that `vaylix --help` shows"
            )


def _overruled(
    file: Mapping[str, str], environ: Mapping[str, str], path: str | None
) -> Iterator[str]:
    """Yield a fault for each line of the file that a preset variable contradicts.

    The file must not win, since the data are in the directory of the variable.
    """
    for name in _PRESET_SETTINGS:
        if name in file and (variable := variable_of(name)) in environ:
            source = f"{flag_of(name)[2:]} in {path}"
            own = _meant_text(_FIELDS[name], file[name], source, [])
            preset = _meant_text(_FIELDS[name], environ[variable], variable, [])
            normalized = os.path.realpath if name == "data_dir" else str
            if normalized(own) != normalized(preset):
                move = f"move any data from there to {own} and " if name == "data_dir" else ""
                yield without_credentials(
                    f"{source} is {own}, but {variable} overrules it, as "
                    f"under the image or the systemd unit; remove that line to keep {preset}, or "
                    f"{move}set {variable}={own}"
                )


def _disabled_in(table: Mapping[str, object]) -> str:
    # `_texts_of` refuses another type, but needs the plugins first.
    return text if isinstance(text := table.get("disable-plugins"), str) else ""


def _has_unknown(names: Iterable[str], environ: Mapping[str, str]) -> bool:
    is_known = all(name.replace("-", "_") in _FIELDS for name in names)
    return not is_known or bool(unknown_variables(environ, _FIELDS))


def parse_value(kind: Kind, name: str, text: str) -> object:
    """Return the value of a text; a number may have the unit of its field. Raises ValueError."""
    return kind.parse(text, unit_of(name)) if isinstance(kind, Number) else kind.parse(text)


def _parse_option(kind: Kind, name: str, text: str, source: str) -> object:
    try:
        return parse_value(kind, name, read_word(text, source))
    except ValueError as error:
        raise _invalid(repr(text), source, error) from None


def _invalid(shown: str, source: str, error: ValueError) -> SettingsError:
    return SettingsError(without_credentials(f"invalid value {shown} for {source}: {error}"))


def _gather_protocol_options(given: dict[str, _Given], names: Iterable[str]) -> None:
    """Move the settings of wire protocols into their common field, where the last one wins."""
    parts = [given["protocol_options"]] if "protocol_options" in given else []
    parts += [
        one._replace(value=f"{flag_of(name)[2:]}={one.value}")
        for name in names
        if (one := given.pop(name, None)) is not None and one.value is not REFUSED
    ]
    if parts and parts[0].value is not REFUSED:
        parts.sort(key=lambda part: part.rank)
        text = ",".join(str(part.value) for part in parts)
        sources = ", ".join(part.source for part in parts)
        given["protocol_options"] = _Given(text, sources, parts[-1].rank)


def _parse(setting: dataclasses.Field[object], text: str, source: str, notes: list[str]) -> object:
    kind, meant = setting.metadata["kind"], _meant_text(setting, text, source, notes)
    try:
        return parse_value(kind, setting.name, meant)
    except ValueError as error:
        raise _invalid(repr(text) if setting.repr else "***", source, error) from None


def _meant_text(
    setting: dataclasses.Field[object], text: str, source: str, notes: list[str]
) -> str:
    """Return the text to parse. Secrets and names stay as they are, since quotes may belong."""
    if not setting.repr:
        # One quote at an end is common in a generated password.
        if text != text.strip() or is_quoted(text):
            notes.append(f"the value of {source} {_KEPT}")
        return text
    if setting.name in _VERBATIM_SETTINGS:
        if has_stray_ends(text):
            notes.append(f"{source}: the name {text!r} {_KEPT}")
        return text
    if setting.name == "local_socket" and switch_value(text.strip()) is False:
        return "off"
    if isinstance(setting.metadata["kind"], PathText) or setting.name == "local_socket":
        return read_path(text, source)
    return read_word(text, source)


@contextmanager
def _opened(path: Path, name: str) -> Iterator[BinaryIO]:
    try:
        with path.open("rb") as stream:
            yield stream
    except OSError as error:
        raise SettingsError(f"cannot read {name}: {error.strerror}") from None
    except TextFileError as error:
        raise SettingsError(str(error)) from None


def _read_table(path: Path) -> dict[str, object]:
    name = f"the configuration file {path}"
    with _opened(path, name) as stream:
        return read_toml(stream, name)


def _texts_of(
    table: Mapping[str, object], kinds: Mapping[str, object], path: str | None, refusals: Refusals
) -> dict[str, str]:
    """Return the texts of a TOML file by field name."""
    names = {flag_of(name)[2:]: name for name in kinds}
    texts = {}
    for key, value in table.items():
        if key not in names:
            nearest = nearest_name(key, kinds)
            hint = "" if nearest is None else f"; did you mean {flag_of(nearest)[2:]}?"
            form = "settings are named like their flags, without the leading --"
            refusals.add([f"unknown setting {key[:100]!r} in {path}; {form}{hint}"])
            continue
        types, expected = _TOML_TYPES[type(kinds[names[key]])]
        # Not isinstance: a bool is an int, too.
        if type(value) not in types:
            refusals.add([f"{key} in {path} must be {expected}"])
            continue
        texts[names[key]] = str(value).lower() if isinstance(value, bool) else str(value)
    return texts


def _refuse_disk_settings_in_memory(given: Mapping[str, _Given]) -> None:
    backend = given.get("storage_backend")
    if backend is None or str(backend.value).lower() != "memory":
        return
    for name in _DISK_SETTINGS:
        if name in given and not (name == "key_provider" and "data_engine_key_file" in given):
            raise SettingsError(
                f"{given[name].source} cannot be used with --storage-backend memory, which "
                "persists nothing; remove one of them"
            )


def reread_secret(path: Path) -> str | None:
    """Return the present secret of a file; None if it has none, or if it is a pipe."""
    with suppress(OSError, SettingsError):
        if path.is_file():
            return _secret_in(path, "secret")
    return None


def _secret_in(path: Path, what: str) -> str:
    name = f"the {what} file {path}"
    with _opened(path, name) as stream:
        return read_secret(stream, name, what)


def _is_pipe(path: Path) -> bool:
    """Return whether a second reading would wait for ever, or find nothing."""
    return os.path.exists(path) and (path.is_fifo() or path.is_char_device())  # noqa: PTH110 - it raises nothing.


def _read_secret_file(
    given: dict[str, _Given], notes: list[str], name: str, what: str, earlier: Settings | None
) -> None:
    """Read a secret from its file, unless a source of higher rank gives the secret itself."""
    file, secret = given.get(f"{name}_file"), given.get(name)
    if file is None:
        return
    if secret is not None and secret.rank == file.rank:
        raise SettingsError(f"{secret.source} and {file.source} are mutually exclusive")
    if secret is not None and secret.rank > file.rank:
        del given[f"{name}_file"]
        return
    # Not the default password, if the file is refused.
    given[name] = file._replace(value=REFUSED)
    if file.value is REFUSED:
        return
    path = Path(str(file.value))
    text = getattr(earlier, name) if earlier and _is_pipe(path) else _secret_in(path, what)
    if is_quoted(text):
        notes.append(f"the {what} in {path} {_KEPT}")
    given[name] = file._replace(value=text)
