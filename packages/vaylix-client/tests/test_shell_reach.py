"""Each dump, restore and export says up to which time it reaches. A URL is no path."""

import json
import time
from datetime import datetime

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from vaylix_client.internal.history import holds_secret
from vaylix_client.shell import main
from vaylix_client.testing import Fault, toy_server_thread
from vaylix_protocol.reach import describe_reach

TIME_MS = 1_700_000_000_123
REACH, UNKNOWN = describe_reach(TIME_MS) + "\n", describe_reach(None) + "\n"
DUMP = {"version": 2, "created_at_ms": TIME_MS, "entries": [{"key": "a" * 9000}]}
LISTED = f"bytes=9 created_at_ms={TIME_MS} entries=1 manifest=fits"
URL = "s3://key:hunter2/x@bucket/a.json?signature=hunter2"


def entries(fields):
    return vtp.Entries(tuple((name.encode(), text.encode()) for name, text in fields.items()))


@pytest.fixture
def toy(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with toy_server_thread() as server:
        server.replies |= {
            vtp.Health: entries({"role": "leader", "extensions": "show_backups"}),
            vtp.Info: entries({}),
            vtp.WhoAmI: entries({"permissions": "admin"}),
            vtp.ShowBackups: entries({"a.json": "created_at_ms=1", "day/a.json": LISTED}),
            vtp.Backup: vtp.Value(json.dumps(DUMP).encode()),
            vtp.BackupTo: vtp.Ok(),
            **dict.fromkeys([vtp.BackupVerify, vtp.BackupVerifyFrom], entries({"status": "ok"})),
            **dict.fromkeys(
                [vtp.Restore, vtp.RestoreCheck, vtp.RestoreFrom, vtp.RestoreCheckFrom],
                vtp.CountReply(1),
            ),
        }
        yield server


def run(toy, line, dump=DUMP):
    words, text = ["--port", str(toy.port), *line.split()], json.dumps(dump, sort_keys=True)
    return CliRunner().invoke(main, words, input=text, catch_exceptions=False)


@pytest.mark.parametrize(
    "line",
    [
        "backup",
        "--output jsonl backup",
        "backup to day/a.json",
        "backup verify",
        "backup verify from ./day//a.json",
        "restore",
        "restore check",
        "restore from /var/backups/day/a.json",
        "restore check from day/a.json",
    ],
)
def test_each_command_on_a_dump_says_its_time_on_standard_error(toy, line):
    result = run(toy, line)
    assert (result.exit_code, result.stderr) == (0, REACH)
    assert "reaches" not in result.stdout


@pytest.mark.parametrize(
    "line", ["restore", "restore from day/a.json", "backup verify from a.json"]
)
def test_a_dump_with_a_warning_has_no_known_reach(toy, line):
    toy.replies[vtp.BackupVerifyFrom] = entries({"status": "ok", "warning": "may be old"})
    result = run(toy, line, DUMP | {"warning": "may be old"})
    assert result.exit_code == 0
    assert result.stderr.startswith(f"{UNKNOWN}warning: may be old; ")


@pytest.mark.parametrize("line", ["backup", "backup to day/a.json", "export keys"])
@pytest.mark.parametrize(
    ("health", "cause"),
    [
        ({"role": "follower", "ready": "false", "reason": "awaiting_leader"}, "awaiting_leader"),
        ({"role": "follower", "ready": "true", "follower_phase": "catching_up"}, "catching_up"),
    ],
)
def test_a_node_that_is_not_up_to_date_causes_a_warning(toy, line, health, cause):
    toy.replies[vtp.Health] = entries(health)
    result = run(toy, line)
    assert result.exit_code == 0
    assert f"{UNKNOWN}warning: this " in result.stderr
    assert f"({cause}); take another on the leader" in result.stderr


def test_an_export_reaches_up_to_its_start(toy):
    before = time.time()
    reach = datetime.fromisoformat(run(toy, "export keys").stderr.split()[-1]).timestamp()
    assert before - 0.001 <= reach <= time.time()


@pytest.mark.parametrize(
    ("replies", "faults", "cause"),
    [
        ({vtp.WhoAmI: entries({"permissions": "restore"})}, {}, "lacks the permission backup"),
        ({vtp.ShowBackups: entries({"a.json": "manifest=missing"})}, {}, "has no sidecar"),
        ({}, {vtp.ShowBackups: Fault.DROP}, "its check failed"),
    ],
)
def test_a_restore_that_cannot_be_checked_succeeds_and_says_why(toy, replies, faults, cause):
    toy.replies |= replies
    toy.faults |= faults
    result = run(toy, "restore from a.json")
    assert (result.exit_code, result.stdout) == (0, "1\n")
    assert result.stderr.startswith(f"{UNKNOWN}warning: ")
    assert cause in result.stderr


def test_a_server_that_lists_no_dumps_gives_an_unknown_time(toy):
    toy.replies[vtp.ShowBackups] = vtp.error_reply(vtp.ErrorCode.UNSUPPORTED_COMMAND)
    assert run(toy, "backup to a.json").stderr == UNKNOWN


def test_a_refused_command_has_no_reach(toy):
    toy.replies[vtp.RestoreFrom] = vtp.error_reply(vtp.ErrorCode.PERMISSION_DENIED)
    assert "reaches" not in run(toy, "restore from a.json").stderr


@pytest.mark.parametrize(
    "line",
    [
        "export {}",
        "--file {}",
        "--value-file {} set a",
        "--password-file {} ping",
        "--token-file {} ping",
        "--ssl true --tls-ca-cert {} ping",
        "backup to {}",
        "restore from {}",
        "--output jsonl restore from {}",
    ],
)
def test_a_url_in_place_of_a_path_gets_a_warning_without_its_credentials(toy, line):
    cause = f"/backups/{URL.replace('//', '/')}: No such file"
    toy.replies[vtp.RestoreFrom] = vtp.error_reply(vtp.ErrorCode.SERVER_IO_FAILED, err=cause)
    result = run(toy, line.format(URL))
    assert "so s3://... names the folder s3: in" in result.stderr
    assert "hunter2" not in result.output


def test_a_url_is_no_data_directory(toy):
    result = run(toy, f"--data-dir {URL} ping")
    assert "takes a local directory, not a URL" in result.stderr
    assert result.exit_code == 3
    assert "hunter2" not in result.output


def test_a_folder_with_the_name_of_a_scheme_still_takes_an_export(toy, tmp_path):
    (tmp_path / "s3:" / "bucket").mkdir(parents=True)
    assert run(toy, "export s3://bucket/keys").exit_code == 0
    assert (tmp_path / "s3:" / "bucket" / "keys").exists()


def test_the_history_keeps_no_url_with_credentials():
    assert holds_secret(f"backup to {URL}")
    assert not holds_secret("backup to s3://bucket/a.json")
