"""The tools of the server and the shell give a time the same meaning."""

import time

import pytest
from click.testing import CliRunner

from vaylix_client.shell._own_commands import _parse_audit
from vaylix_server.cli.command import root_command
from vaylix_server.cli.tools._common import parse_time


@pytest.fixture(autouse=True)
def _in_berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize("text", ["2024-01-05 10:00", "2024-01-05T09:00Z", "20240105T1100+0200"])
def test_to_time_and_since_read_a_time_alike(text):
    assert parse_time(text) == _parse_audit(["--since", text]).since_ms == 1_704_445_200_000


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("2024-01-05 10:00", "time zone of this machine, CET: 2024-01-05T09:00:00.000Z"),
        ("2024-10-27 02:30", "write 2024-10-27T02:30:00+02:00 or 2024-10-27T02:30:00+01:00"),
    ],
)
def test_a_restore_never_chooses_a_time_zone_in_silence(text, said, tmp_path):
    directories = [f"--source-dir={tmp_path}", f"--target-dir={tmp_path}/target"]
    result = CliRunner().invoke(
        root_command(), ["pitr", "restore", *directories, "--to-time", text]
    )
    assert said in result.stderr
