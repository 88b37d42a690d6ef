"""Settings as people and their tools write them: with units, quotes, a tilde, or a typo."""

from __future__ import annotations

import asyncio
import io
import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from vaylix_server.app.server import compose
from vaylix_server.cli.command import root_command
from vaylix_server.errors import SettingsError, StartupError
from vaylix_server.settings import Settings, read_configuration, settings_from_text, variable_of
from vaylix_server.telemetry.event_log import EventLog

ROOT = Path(__file__).resolve().parents[4]


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    (tmp_path / "home").mkdir()
    return tmp_path / "home"


def read(name: str, text: str) -> tuple[object, tuple[str, ...]]:
    configuration = read_configuration({}, {variable_of(name): text})
    return getattr(configuration.settings, name), configuration.notes


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        *(("disable_auth", word, True) for word in ("TRUE", "yes", "On", "1")),
        *(("disable_auth", word, False) for word in ("False", "NO", "off", "0", "false\r")),
        ("wal_sync", "SYNC", "sync"),
        ("log_timestamps", "true", "on"),
        ("port", " 9000\r", 9000),
        ("memory_quotas", "'a'/*=1MB", "'a'/*=1MB"),
        ("data_dir", "users'", Path("users'")),
        *(("local_socket", word, "off") for word in ("OFF", "false", "0")),
        ("max_memory_bytes", "64MB", 64_000_000),
        ("max_memory_bytes", "64 MiB", 64 * 2**20),
        ("max_memory_bytes", "8Gi", 8 * 2**30),
        ("max_memory_bytes", "1.5gb", 1_500_000_000),
        ("idle_timeout_seconds", "30s", 30),
        ("idle_timeout_seconds", "5m", 300),
        ("idle_timeout_seconds", "1h30m", 5400),
        ("idle_timeout_seconds", "2000ms", 2),
        ("wal_retain_seconds", "7d", 604_800),
        ("slow_command_threshold_ms", "1.5s", 1500),
    ],
)
def test_a_value_with_one_meaning_is_accepted(name: str, text: str, value: object) -> None:
    assert read(name, text)[0] == value


@pytest.mark.parametrize(
    ("name", "text", "said"),
    [
        ("max_memory_bytes", "64M", "64MB .decimal. or 64MiB"),
        ("max_memory_bytes", "30s", "bytes"),
        ("max_key_bytes", "1MB", "from 1 to 65535 bytes"),
        ("idle_timeout_seconds", "1500ms", "whole number"),
        ("idle_timeout_seconds", "1M", "30s, 5m"),
        ("max_connections", "1KB", "from 1 to 65536$"),
        ("wal_sync", "on", "one of buffered"),
        ("data_dir", "", "expected a path"),
    ],
)
def test_a_value_with_no_or_several_meanings_is_refused(name: str, text: str, said: str) -> None:
    with pytest.raises(SettingsError, match=said):
        read(name, text)


def test_the_file_takes_units_words_and_the_home_directory(home: Path) -> None:
    lines = 'max-memory-bytes = "8Gi"\nlog-requests = "yes"\ndata-dir = "~/data"'
    (home / "vaylix.toml").write_text(lines, encoding="utf-8")
    configuration = read_configuration({}, {"VAYLIX_CONFIG": "~/vaylix.toml"})
    assert configuration.settings == Settings(
        max_memory_bytes=8 * 2**30, log_requests=True, data_dir=home / "data"
    )
    assert configuration.notes == ()


def test_the_name_of_a_plugin_may_have_any_case() -> None:
    given = settings_from_text({"write_ack_mode": "ALL", "storage_backend": "Memory"}, {})
    settings = compose(given, log=EventLog(io.StringIO())).settings
    assert (settings.write_ack_mode, settings.storage_backend) == ("all", "memory")


@pytest.mark.parametrize("text", ['"hunter2"', "'hunter2'", ' "hunter2"\r'])
@pytest.mark.parametrize("name", ["data_dir", "local_socket", "port", "backup_url", "config"])
def test_a_value_in_quotes_is_refused_with_the_usual_cause_and_not_shown(
    name: str, text: str
) -> None:
    with pytest.raises(SettingsError, match=f"{variable_of(name)} .*docker --env-file") as caught:
        read(name, text)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("text", [" data", "data\r", '"data', "~no-such-user/data"])
def test_a_path_with_whitespace_a_stray_quote_or_an_unknown_home_is_refused(text: str) -> None:
    with pytest.raises(SettingsError, match=r"remove them|write the path in full"):
        read("data_dir", text)


@pytest.mark.parametrize("text", ['"data"', "'/srv/data'", " data", "~/data", "~no-such-user"])
def test_a_directory_that_an_earlier_release_named_literally_stays_reachable(text: str) -> None:
    Path(text).mkdir(parents=True)
    with pytest.raises(SettingsError, match=r"exists under that literal name.* put \./ in front"):
        read("data_dir", text)
    assert read("data_dir", f"./{text}") == (Path(text), ())


def test_a_directory_whose_name_ends_in_whitespace_must_be_renamed() -> None:
    Path("data\r").mkdir()
    with pytest.raises(SettingsError, match=r"'data\\r' exists .* rename it"):
        read("data_dir", "data\r")


@pytest.mark.parametrize("words", [["healthcheck"], ["storage", "verify"], ["config", "show"]])
def test_the_tools_refuse_the_quotes_that_the_server_refuses(words: list[str]) -> None:
    result = CliRunner().invoke(root_command(), words, env={"VAYLIX_DATA_DIR": '"data"'})
    assert result.exit_code == 2
    assert "docker --env-file" in result.stderr


@pytest.mark.parametrize("text", ['"secret"', "secret\r", " secret"])
@pytest.mark.parametrize("name", ["user", "node_id", "password", "replication_password"])
def test_names_and_passwords_stay_as_they_are_with_a_warning(name: str, text: str) -> None:
    value, (note,) = read(name, text)
    assert value == text
    assert variable_of(name) in note
    assert ("secret" in note) is ("password" not in name)


async def test_the_tools_find_the_directory_that_the_server_uses(home: Path) -> None:
    variables = {"VAYLIX_DATA_DIR": "~/data", "VAYLIX_KEY_PROVIDER": "FILE", "VAYLIX_PORT": "0"}
    async with compose(settings_from_text({}, variables), log=EventLog(io.StringIO())):
        assert (home / "data/node.json").exists()
        for words in (["healthcheck"], ["storage", "verify", "--live"]):
            result = await asyncio.to_thread(
                CliRunner().invoke, root_command(), words, env=variables
            )
            assert result.exit_code == 0, result.output


@pytest.mark.parametrize(
    ("variable", "hint"),
    [
        ("VAYLIX_TLS", "did you mean VAYLIX_SSL?"),
        ("VAYLIX_BACKUPDIR", "did you mean VAYLIX_BACKUP_DIR?"),
        ("VAYLIX_PASWORD", "did you mean VAYLIX_PASSWORD?"),
        ("VAYLIX_HTTP_PORT", "did you mean VAYLIX_"),
        ("VAYLIX_XYZZY", "see `vaylix --help`"),
    ],
)
def test_an_unknown_variable_is_named_with_the_nearest_but_without_its_value(
    variable: str, hint: str
) -> None:
    (note,) = read_configuration({}, {variable: "secret"}).notes
    assert note.startswith(f"the variable {variable} is not a setting of the server; {hint}")
    assert "secret" not in note


def test_the_variables_of_kubernetes_get_no_warning() -> None:
    ends = ("SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_VTP", "PORT_9173_TCP", "PORT_1_UDP_ADDR")
    variables = {f"{name}_{end}": "1" for name in ("VAYLIX", "VAYLIX_PEERS") for end in ends}
    variables["VAYLIX_PEERS_PORT"] = "tcp://10.96.0.7:9173"
    assert read_configuration({}, variables).notes == ()


def test_the_variables_of_our_other_commands_get_no_warning() -> None:
    files = [*ROOT.glob("packages/*/src/**/*.py"), ROOT / "deploy/vaylix-init"]
    text = "\n".join(file.read_text(encoding="utf-8") for file in files)
    settings = set(map(variable_of, vars(Settings()))) | {"VAYLIX_CONFIG"}
    others = set(re.findall(r"\bVAYLIX_[A-Z_]*[A-Z]\b", text)) - settings
    assert {"VAYLIX_URL", "VAYLIX_STORAGE_KEY", "VAYLIX_RUNTIME_UID"} <= others
    assert read_configuration({}, dict.fromkeys(others, "1")).notes == ()


async def test_a_directory_as_the_audit_log_is_refused_with_the_remedy() -> None:
    settings = settings_from_text({"audit_log_path": ".", "port": "0"}, {})
    with pytest.raises(StartupError, match=r"is a directory.*--audit-log-path audit\.log"):
        await compose(settings, log=EventLog(io.StringIO())).start()
