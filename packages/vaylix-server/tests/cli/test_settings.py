"""Texts become settings, or a message that says what is wrong; each flag: `test_flags.py`."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from vaylix_server.errors import SettingsError
from vaylix_server.settings import (
    Number,
    Settings,
    flag_of,
    read_configuration,
    settings_from_text,
    variable_of,
)


def test_defaults() -> None:
    settings = settings_from_text({}, {})
    assert settings == Settings()
    assert settings.port == 9173
    assert settings.wal_sync == "sync"
    assert settings.requests_per_second is None
    assert settings.uses_default_credentials


@pytest.mark.parametrize("text", ["", "1s", "1_0", "-1", "+1", "0x1", "65536", "9" * 30, "\u0661"])
def test_numbers_are_strict(text: str) -> None:
    with pytest.raises(SettingsError, match=r"VAYLIX_PORT.*whole number from 0 to 65535"):
        settings_from_text({}, {"VAYLIX_PORT": text})


@pytest.mark.parametrize("text", ["", "2", "y", "enabled"])
def test_a_switch_variable_needs_a_word_for_true_or_false(text: str) -> None:
    with pytest.raises(SettingsError, match="VAYLIX_DISABLE_AUTH: expected true or false"):
        settings_from_text({}, {"VAYLIX_DISABLE_AUTH": text})
    assert settings_from_text({}, {"VAYLIX_DISABLE_AUTH": "true"}).disable_auth


def test_an_invalid_choice_lists_the_valid_ones() -> None:
    with pytest.raises(SettingsError, match=r"'never' for --wal-sync.*buffered, flush, sync"):
        settings_from_text({"wal_sync": "never"}, {})


def test_a_burst_needs_a_rate() -> None:
    with pytest.raises(SettingsError, match="--requests-per-second"):
        settings_from_text({"request_burst": "5"}, {})
    assert settings_from_text({"requests_per_second": "5"}, {}).burst == 10


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("wal_sync", "sync"),
        ("wal_archive_dir", "archive"),
        ("wal_retain_seconds", "1"),
        ("snapshot_retain", "2"),
        ("key_file", "key"),
        ("key_provider", "file"),
    ],
)
def test_disk_settings_are_refused_with_the_memory_backend(name: str, text: str) -> None:
    memory = {"storage_backend": "memory"}
    with pytest.raises(SettingsError, match=f"{flag_of(name)} cannot be used with.*memory"):
        settings_from_text(memory | {name: text}, {})
    with pytest.raises(SettingsError, match=f"{variable_of(name)} cannot be used with.*memory"):
        settings_from_text(memory, {variable_of(name): text})
    settings_from_text({name: text}, {})
    settings_from_text(memory | {"snapshot_wal_bytes": "1", "backup_dir": "b"}, {})


@pytest.mark.parametrize(
    "relative", [".", "wal", "snapshots/x", "backups/archive", "../link/wal", "new/x"]
)
def test_an_archive_must_not_lie_among_the_live_files(tmp_path: Path, relative: str) -> None:
    data = tmp_path / "data"
    (data / "wal").mkdir(parents=True)
    (tmp_path / "link").symlink_to(data)
    with pytest.raises(SettingsError, match="--wal-archive-dir must not be among"):
        Settings(data_dir=data, wal_archive_dir=data / relative)


@pytest.mark.parametrize("relative", ["archive", "data2", "data.archive/x", "data/archive"])
def test_an_archive_may_lie_beside_the_data(tmp_path: Path, relative: str) -> None:
    archive = tmp_path / relative
    assert Settings(data_dir=tmp_path / "data", wal_archive_dir=archive).wal_archive_dir == archive


def test_passwords_are_not_shown() -> None:
    settings = Settings(password="secret", replication_password="secret")
    assert "secret" not in repr(settings)
    with pytest.raises(SettingsError) as caught:
        settings_from_text({"password": "secret", "password_file": "also"}, {})
    assert "secret" not in str(caught.value)
    assert "--password and --password-file are mutually exclusive" in str(caught.value)


@pytest.mark.parametrize(
    "content",
    [
        b"correct horse",
        b"correct horse\r\nignored\n",
        b"\xef\xbb\xbfcorrect horse\n",
        b"\xff\xfe" + "correct horse\r\n".encode("utf-16-le"),
        b"\xfe\xff" + "correct horse\r\n".encode("utf-16-be"),
    ],
)
def test_the_password_file_gives_its_first_line_however_it_was_saved(
    tmp_path: Path, content: bytes
) -> None:
    file = tmp_path / "password"
    file.write_bytes(content)
    configuration = read_configuration({"password_file": str(file)}, {})
    assert configuration.settings.password == "correct horse"
    assert configuration.notes == ()


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        ("horse\n".encode("utf-16-le"), "contains NUL characters; save it as UTF-8"),
        (b"caf\xe9\n", "is not valid UTF-8 (line 1); save it as UTF-8"),
    ],
)
def test_a_password_file_in_an_encoding_that_nothing_names_is_refused(
    tmp_path: Path, content: bytes, problem: str
) -> None:
    file = tmp_path / "password"
    file.write_bytes(content)
    with pytest.raises(SettingsError) as caught:
        read_configuration({"password_file": str(file)}, {})
    assert str(caught.value).startswith(f"the password file {file} {problem}")


def test_quotes_around_the_password_count_and_are_named(tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text("'correct horse'\n", encoding="utf-8")
    configuration = read_configuration({}, {"VAYLIX_PASSWORD_FILE": str(file)})
    assert configuration.settings.password == "'correct horse'"
    (note,) = configuration.notes
    assert str(file) in note
    assert "quotes" in note


def test_a_password_and_its_file_give_way_to_the_one_of_higher_rank(tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text("from the file\n", encoding="utf-8")
    by_variables = {"VAYLIX_PASSWORD": "by variable"}
    settings = settings_from_text({"password_file": str(file)}, by_variables)
    assert settings.password == "from the file"
    settings = settings_from_text({"password": "by flag"}, {"VAYLIX_PASSWORD_FILE": str(file)})
    assert (settings.password, settings.password_file) == ("by flag", None)


@pytest.mark.parametrize("content", [b"", b"\nlate", b"\xff"])
def test_a_password_file_without_a_password_is_refused(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "password"
    file.write_bytes(content)
    with pytest.raises(SettingsError, match="password file"):
        settings_from_text({"password_file": str(file)}, {})
    with pytest.raises(SettingsError, match="cannot read"):
        settings_from_text({"password_file": str(tmp_path / "missing")}, {})


@pytest.mark.parametrize("setting", dataclasses.fields(Settings), ids=lambda f: f.name)
def test_every_default_lies_within_its_own_bounds(setting: dataclasses.Field[object]) -> None:
    kind = setting.metadata["kind"]
    assert setting.metadata["help"].endswith(".")
    assert variable_of(setting.name).startswith("VAYLIX_")
    if isinstance(kind, Number) and setting.default is not None:
        assert kind.parse(str(setting.default)) == setting.default


def test_the_port_variable_of_a_kubernetes_service_is_ignored_with_a_note() -> None:
    configuration = read_configuration({}, {"VAYLIX_PORT": "tcp://10.96.0.7:9173"})
    assert configuration.settings.port == Settings().port
    assert configuration.notes == (
        "VAYLIX_PORT=tcp://10.96.0.7:9173 comes from a Kubernetes service and is ignored",
    )


def test_values_that_no_request_can_carry_are_named() -> None:
    (note,) = read_configuration({"max_value_bytes": "2000000"}, {}).notes
    assert "--max-request-payload-bytes" in note
    assert not read_configuration({"max_value_bytes": "1000000"}, {}).notes


CONFIG = """
# A comment.
port = 1
wal-sync = "flush"
disable-compression = true
max-connections = 0x10
"""


def test_a_file_gives_settings_and_variables_and_flags_win_over_it(tmp_path: Path) -> None:
    file = tmp_path / "vaylix.toml"
    file.write_text(CONFIG, encoding="utf-8-sig")
    environ = {"VAYLIX_CONFIG": str(file), "VAYLIX_WAL_SYNC": "buffered", "VAYLIX_PORT": "2"}
    configuration = read_configuration({"port": "3"}, environ)
    assert configuration.settings == Settings(
        port=3, wal_sync="buffered", disable_compression=True, max_connections=16
    )
    assert configuration.sources == {
        "port": "--port",
        "wal_sync": "VAYLIX_WAL_SYNC",
        "disable_compression": f"disable-compression in {file}",
        "max_connections": f"max-connections in {file}",
    }


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("port = ", "is not TOML"),
        ("prot = 1", "unknown setting 'prot'"),
        ("[network]\nport = 1", "unknown setting 'network'"),
        ("port = 1.5", "port in .* must be a whole number"),
        ("max_connections = 1", "did you mean max-connections"),
        ("max-memory-bytes = 8Gi", "is not TOML.*units in quotes"),
        ("port = true", "port in .* must be a whole number"),
        ("port = 65536", "'65536' for port in .*: expected a whole number from 0 to 65535"),
        ("disable-auth = 1.0", "disable-auth in .* must be true or false"),
        ("password = 1234", "password in .* must be a quoted string"),
        ('password = ""', r"invalid value \*\*\* for password in"),
        ('password = "p"\npassword-file = "f"', "are mutually exclusive"),
    ],
)
def test_an_invalid_file_is_refused_with_the_location_of_the_error(
    tmp_path: Path, text: str, said: str
) -> None:
    file = tmp_path / "vaylix.toml"
    file.write_text(text, encoding="utf-8")
    with pytest.raises(SettingsError, match=said):
        read_configuration({}, {}, str(file))
