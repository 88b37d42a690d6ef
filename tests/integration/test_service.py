"""The server as a service of systemd, whose part is played by a socket."""

from __future__ import annotations

import configparser
import re
import resource
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner

from support.processes import eventually, refusal, tree
from vaylix_client.blocking import connect
from vaylix_server.cli.command import root_command
from vaylix_server.testing import ServerProcess

SECONDS_MAX = 60
UNIT = Path(__file__).resolve().parents[2] / "deploy" / "vaylix.service"


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as bound:
        bound.bind(str(tmp_path / "notify"))
        bound.settimeout(SECONDS_MAX)
        yield bound


def next_message(manager: socket.socket) -> dict[str, str]:
    """Return the next message that is not a watchdog keep-alive."""
    while (text := manager.recv(4096).decode()) == "WATCHDOG=1":
        pass
    return dict(line.split("=", 1) for line in text.splitlines())


@pytest.mark.medium
def test_systemd_is_notified_of_start_reload_and_stop(
    tmp_path: Path, manager: socket.socket
) -> None:
    variables = {"NOTIFY_SOCKET": str(tmp_path / "notify")}
    with ServerProcess(tmp_path / "data", environment=variables) as server:
        status = "listening on {}:{}".format(*server.address)
        assert next_message(manager) == {"READY": "1", "STATUS": status}
        server.signal(signal.SIGHUP)
        assert next_message(manager).keys() == {"RELOADING", "MONOTONIC_USEC"}
        assert next_message(manager) == {"READY": "1", "STATUS": status}
        assert server.stop() == 0
        assert next_message(manager) == {"STOPPING": "1"}


@pytest.mark.medium
def test_the_watchdog_is_fed_while_the_event_loop_runs(
    tmp_path: Path, manager: socket.socket
) -> None:
    variables = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "100000"}
    with ServerProcess(tmp_path / "data", environment=variables):
        assert next_message(manager)["READY"] == "1"
        assert [manager.recv(4096) for _ in range(3)] == [b"WATCHDOG=1"] * 3


def test_the_unit_starts_a_server_with_settings_that_exist(tmp_path: Path) -> None:
    (line,) = (line for line in UNIT.read_text().splitlines() if line.startswith("ExecStart="))
    for path, content in (("password", "secret"), ("vaylix.toml", "")):
        (tmp_path / path).write_text(content)
    line = line.replace("/etc/vaylix", str(tmp_path))
    program, *flags = shlex.split(line.removeprefix("ExecStart="))
    assert Path(program).name == "vaylix"
    variables = dict(re.findall(r"(?m)^Environment=(\w+)=(.*)", UNIT.read_text()))
    result = CliRunner().invoke(root_command(), [*flags, "config", "show"], env=variables)
    assert result.exit_code == 0, result.output
    assert 'data-dir = "/var/lib/vaylix"  # VAYLIX_DATA_DIR' in result.output.splitlines()
    (tmp_path / "vaylix.toml").write_text('data-dir = "/var/lib/restored"')
    result = CliRunner().invoke(root_command(), [*flags, "config", "show"], env=variables)
    assert "VAYLIX_DATA_DIR overrules it" in result.stderr


@pytest.mark.long
def test_the_unit_reloads_file_and_password_and_fails_for_a_wrong_file(
    tmp_path: Path, manager: socket.socket
) -> None:
    text = UNIT.read_text().replace("/etc/vaylix", str(tmp_path))
    text = text.replace("/usr/local/bin", str(Path(sys.executable).parent))
    config, password = tmp_path / "vaylix.toml", tmp_path / "password"
    config.touch()
    password.write_text("the first one")
    _, *flags = shlex.split(re.findall(r"(?m)^ExecStart=(.*)", text)[0])
    variables = {"NOTIFY_SOCKET": str(tmp_path / "notify")}
    with ServerProcess(tmp_path / "data", *flags, environment=variables) as server:
        assert next_message(manager)["READY"] == "1"

        def reload():
            lines = re.findall(r"(?m)^ExecReload=(.*)", text.replace("$MAINPID", str(server.pid)))
            codes = [subprocess.run(shlex.split(line), check=False).returncode for line in lines]
            assert next_message(manager)["RELOADING"] == "1"
            return any(codes), "refused" in next_message(manager)["STATUS"]

        config.write_text("max-connections = 77")
        password.write_text("the second one")
        assert reload() == (False, False)
        config.write_text("max-connection = 78")
        assert reload() == (True, True)
        with connect("vaylix://{}:{}".format(*server.address), password="the second one") as client:
            assert client.info()["runtime.max_connections"] == "77"


def test_the_unit_restarts_a_failed_server_for_ever_with_a_pause() -> None:
    unit = configparser.ConfigParser(interpolation=None, strict=False)
    unit.read_string(UNIT.read_text())
    # Only 0 turns the limit off whatever a start takes, and systemd ignores it in [Service].
    assert unit["Unit"]["StartLimitIntervalSec"] == "0"
    assert unit["Service"]["Restart"] == "on-failure"
    assert unit["Service"]["RestartSec"] == "2"
    assert not {"RestartPreventExitStatus", "SuccessExitStatus"} & {
        line.partition("=")[0] for line in UNIT.read_text().splitlines()
    }


@pytest.mark.long
def test_a_start_on_a_held_port_fails_and_leaves_nothing_that_piles_up(tmp_path: Path) -> None:
    with ServerProcess(tmp_path / "data"):
        pass
    before = tree(tmp_path / "data")
    with socket.create_server(("127.0.0.1", 0)) as held:
        assert "already in use" in refusal(tmp_path / "data", f"--port={held.getsockname()[1]}")
    assert tree(tmp_path / "data") == before


@pytest.mark.parametrize("last", ["active", "inactive", ""], ids=["up", "stopped", "no answer"])
def test_the_nightly_dump_waits_while_the_server_is_restarted(last: str) -> None:
    text = UNIT.with_name("vaylix-backup.service").read_text()
    (line,) = re.findall(r"(?m)^ExecStartPre=(.*)$", text)
    assert not re.search("[$%]", line.replace("$$", "")), "systemd expands it"
    *shell, script = shlex.split(line.replace("$$", "$"))
    # Each call of systemctl answers with the next line of the input.
    fakes = 'systemctl() { read -r state; echo "$state"; }; sleep() { echo waited; }; '
    states = f"activating\nactivating\n{last}\n"
    output = subprocess.check_output([*shell, fakes + script], input=states, text=True)
    assert output.split() == ["waited", "waited"]


def test_the_unit_lets_the_server_write_where_the_recipes_tell_it_to() -> None:
    unit = dict(re.findall(r"(?m)^(\w+)=(.*)$", UNIT.read_text()))
    assert "DynamicUser" not in unit, "it turns the data directory into a link"
    writable = [
        f"/var/lib/{unit['StateDirectory']}",
        f"/var/log/{unit['LogsDirectory']}",
        *(path.removeprefix("-") for path in unit["ReadWritePaths"].split()),
    ]
    topics = ("running", "cluster", "backup", "security", "monitoring")
    pages = [UNIT.parents[1] / "docs/guide" / f"{topic}.md" for topic in topics]
    pages.append(UNIT.parents[1] / "docs/reference/recovery.md")
    manual = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    flags = "data-dir|backup-url|backup-dir|wal-archive-dir|audit-log-path"
    # Lines that start a server; tools run outside the unit.
    lines = re.findall(r"(?m)^ *vaylix --.*", manual)
    written = set(re.findall(rf"--(?:{flags}) (/[\w/.]+)", "\n".join(lines)))
    # The section on systemd moves it to the usual place.
    written.remove("/var/lib/restored")
    assert len(written) >= 3
    for path in written:
        assert any(Path(path).is_relative_to(allowed) for allowed in writable), path
    section = manual.partition("## Run as a systemd service")[2].partition("\n## ")[0]
    assert f"--user-group {unit['User']}" in section
    assert all(path in section for path in (*writable, "/var/lib/restored"))


@pytest.mark.medium
def test_the_command_of_the_timer_writes_a_new_verified_dump_or_fails(tmp_path: Path) -> None:
    text = UNIT.with_name("vaylix-backup.service").read_text()
    unit = dict(re.findall(r"(?m)^(\w+)=(.*)$", text))
    assert f"User={unit['User']}\n" in UNIT.read_text()
    assert not re.search("[$%]", re.sub(r"([$%])\1", "", unit["ExecStart"])), "systemd expands it"
    line = re.sub(r"([$%])\1", r"\1", unit["ExecStart"])
    line = line.replace("/usr/local/bin", str(Path(sys.executable).parent))
    command = shlex.split(line.replace("/var/lib/vaylix", str(tmp_path / "data")))
    guide = (UNIT.parents[1] / "docs/guide/running.md").read_text(encoding="utf-8")
    given = dict(re.findall(r'(?m)^(?:# )?(backup-dir|key-file|local-socket) = "(.*)"$', guide))
    assert len(given) == 3
    flags = [f"--{name}={path}" for name, path in given.items()]
    for old, new in (
        ("/var/lib/vaylix", "data"),
        ("/var/backups/vaylix", "dumps"),
        ("/etc/vaylix", ""),
    ):
        flags = [flag.replace(old, str(tmp_path / new)) for flag in flags]
    nightly = tmp_path / "dumps" / "nightly"
    with ServerProcess(tmp_path / "data", "--password=not the default", *flags):
        nightly.write_text("in the way")
        assert subprocess.run(command, capture_output=True, check=False).returncode == 1
        nightly.unlink()
        for _ in range(2):
            assert b"status=ok" in subprocess.check_output(command)
    assert len(list(nightly.glob("????-??-??T*Z.json"))) == 2


@pytest.mark.long
def test_the_nightly_check_passes_only_if_there_is_a_backup(tmp_path: Path) -> None:
    text = UNIT.with_name("vaylix-verify.service").read_text()
    unit = dict(re.findall(r"(?m)^(\w+)=(.*)$", text))
    for shared in ("User", "EnvironmentFile", "RestrictAddressFamilies"):
        assert f"{shared}={unit[shared]}\n" in UNIT.read_text()
    line = unit["ExecStart"].replace("/usr/local/bin", str(Path(sys.executable).parent))
    command = shlex.split(line.replace("/etc/vaylix", str(tmp_path)))
    (tmp_path / "key").write_text("5a" * 32)
    config = tmp_path / "vaylix.toml"
    (tmp_path / "store").mkdir()
    config.write_text(f'backup-url = "{tmp_path}/store"\nbackup-key-file = "{tmp_path}/key"\n')
    assert subprocess.run(command, capture_output=True, check=False).returncode != 0
    with ServerProcess(tmp_path / "data", f"--config={config}"):
        eventually(lambda: list(tmp_path.rglob("*.base")))
        subprocess.run(command, check=True)


@pytest.mark.medium
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_the_signal_of_the_watchdog_prints_stacks_and_dumps_no_core(tmp_path: Path) -> None:
    limits = resource.getrlimit(resource.RLIMIT_CORE)
    with ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_CORE, limits)
        resource.setrlimit(resource.RLIMIT_CORE, (limits[1], limits[1]))
        server = stack.enter_context(ServerProcess(tmp_path / "data"))
        assert resource.prlimit(server.pid, resource.RLIMIT_CORE) == (0, limits[1])
        assert int(Path(f"/proc/{server.pid}/coredump_filter").read_text(), 16) == 0
        server.signal(signal.SIGABRT)
        code, errors = server.wait()
    assert code == -signal.SIGABRT
    assert "most recent call first" in errors
