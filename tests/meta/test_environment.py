"""No test gets the settings of the user."""

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

TESTS = Path(__file__).resolve().parents[1]
SETTINGS = (
    *("VAYLIX_URL", "VAYLIX_PASSWORD_FILE", "VAYLIX_CONFIG", "AWS_ENDPOINT_URL", "PGHOST"),
    *("http_proxy", "ALL_PROXY", "XDG_CONFIG_HOME", "NOTIFY_SOCKET", "PYTHONUNBUFFERED", "TZ"),
)
PROBE = f"""
import os, socket, tempfile
from pathlib import Path
from support.environment import USER_VARIABLES

AT_IMPORT = dict(os.environ)

def test_with_a_name_that_pytest_has_to_shorten(tmp_path):
    assert not AT_IMPORT.keys() & {SETTINGS}
    assert USER_VARIABLES.keys() >= set({SETTINGS})
    assert os.environ["VAYLIX_CLUSTER_SEED"] == "7"
    assert not list(Path.home().iterdir())
    assert os.umask(0) == 0o022
    with tempfile.TemporaryDirectory() as other:
        for folder in (tmp_path, Path(other)):
            with socket.socket(socket.AF_UNIX) as listener:
                listener.bind(str(folder / "a-data-directory-vaylix.sock"))
    Path("base").write_text(str(tmp_path))
"""


@pytest.mark.medium
@pytest.mark.parametrize("options", [[], ["-p", "xdist", "-n1"]], ids=["alone", "in a worker"])
def test_a_test_gets_no_setting_of_the_user(tmp_path, options):
    (tmp_path / "test_it.py").write_text(PROBE)
    long = tmp_path / ("long" * 27)
    long.mkdir()
    finished = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "support.environment", *options],
        cwd=tmp_path,
        env=dict.fromkeys(SETTINGS, "1")
        | {"HOME": str(tmp_path), "TMPDIR": str(long), "LOGNAME": "long" * 20}
        | {"PATH": os.environ["PATH"], "PYTHONPATH": str(TESTS), "VAYLIX_CLUSTER_SEED": "7"}
        | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        umask=0o077,
        capture_output=True,
        text=True,
        check=False,
    )
    assert finished.returncode == 0, finished.stdout + finished.stderr
    assert not Path((tmp_path / "base").read_text()).parent.exists()


@pytest.mark.medium
def test_a_run_removes_the_files_that_failed_runs_have_left_a_week_ago(tmp_path):
    with TemporaryDirectory(prefix="vxt-") as old, TemporaryDirectory(prefix="vxt-") as recent:
        os.utime(old, (0, 0))
        subprocess.run(
            [sys.executable, "-m", "pytest", "-p", "support.environment"],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": str(TESTS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
            check=False,
        )
        assert (Path(old).exists(), Path(recent).exists()) == (False, True)
