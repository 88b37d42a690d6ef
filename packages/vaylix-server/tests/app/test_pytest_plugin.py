"""The fixture `vaylix_url`, in a project of a user with a pytest process of its own."""

import os
import subprocess
import sys

import pytest

from support.manual import example

pytestmark = pytest.mark.medium

CONFTEST = 'pytest_plugins = "vaylix_server.pytest_plugin"\n'
TESTS = """
import asyncio
import threading

import pytest

import vaylix_client
from vaylix_client import blocking, errors


@pytest.mark.parametrize("repetition", range(2))
def test_each_test_has_new_keys_and_users(vaylix_url, repetition):
    assert "@127.0.0.1:" in vaylix_url
    with blocking.connect(vaylix_url) as client:
        assert client.dbsize() == 0
        client.set("key", "value")
        client.create_user("ann", "a long password 1")
        client.backup_to("dump.json")
        client.auth("ann", "a long password 1")
        with pytest.raises(errors.PermissionDeniedError):
            client.get("key")


def test_asyncio(capsys, vaylix_url):
    async def main():
        async with await vaylix_client.connect(vaylix_url) as client, client.lock("job", value="a"):
            assert (await anext(client.watch("job"))).lock_value == b"a"

    asyncio.run(main())
    assert capsys.readouterr() == ("", "")


def test_no_server_is_left():
    assert not [each for each in threading.enumerate() if each.name.startswith("vaylix-server")]
"""
UNUSED = """
import sys


def test_nothing_is_loaded():
    loaded = {name for name in sys.modules if name.startswith("vaylix")}
    assert loaded == {"vaylix_server", "vaylix_server.pytest_plugin"}
"""
FAILED_START = """
import pytest

from vaylix_server import Server


def test_the_error_is_raised(monkeypatch, request):
    async def fail(self):
        raise OSError("no port")

    monkeypatch.setattr(Server, "start", fail)
    with pytest.raises(OSError, match="no port"):
        request.getfixturevalue("vaylix_url")
"""


def run_pytest(folder, files, **variables):
    """Return the last line of a run that has passed."""
    (project := folder / "project").mkdir()
    for name, text in files.items():
        (project / name).write_text(text)
    words = ["-q", "-W", "error", "-p", "no:cacheprovider", f"--basetemp={folder / 'tmp'}"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *words],
        cwd=project,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert {each.name for each in project.iterdir()} <= {*files, "__pycache__"}
    return done.stdout.splitlines()[-1]


def test_the_recipe_of_the_guide_passes(tmp_path):
    recipe = example("docs/guide/recipes.md", "vaylix_url").text
    assert run_pytest(tmp_path, {"test_visits.py": recipe}).startswith("1 passed")


@pytest.mark.long
def test_each_test_gets_a_new_server_whatever_the_user_has_set(tmp_path):
    (config := tmp_path / "vaylix.toml").write_text("not TOML")
    variables = {
        "VAYLIX_CONFIG": str(config),
        "VAYLIX_DATA_DIR": str(tmp_path / "data"),
        "VAYLIX_PORT": "none",
        "VAYLIX_PASSWORD": "another",
        "VAYLIX_STORAGE_KEY": "ab" * 32,
    }
    files = {"conftest.py": CONFTEST, "test_service.py": TESTS}
    assert run_pytest(tmp_path, files, **variables).startswith("4 passed")
    assert not (tmp_path / "data").exists()


@pytest.mark.long
@pytest.mark.parametrize("test", [UNUSED, FAILED_START], ids=["unused", "failed start"])
def test_the_fixture_loads_no_server_unless_used_and_reports_a_failed_start(tmp_path, test):
    files = {"conftest.py": CONFTEST, "test_service.py": test}
    assert run_pytest(tmp_path, files).startswith("1 passed")
