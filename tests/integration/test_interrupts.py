"""Signals at any moment of the start of a server, and of the work of a tool.

The moments are exact: a hook for audit events, in the process under test, sends it the signal when
a module is imported or a file opened.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from vaylix_server.errors import EXIT_INTERRUPTED
from vaylix_server.testing import ServerProcess

if TYPE_CHECKING:
    from collections.abc import Sequence

pytestmark = pytest.mark.long

SECONDS_MAX = 60
HOOK = """
import os, signal, sys

def interrupt(event, arguments, pending=[(EVENT, NAME)]):
    if pending and event == pending[0][0] and str(arguments[0]).endswith(pending[0][1]):
        pending.clear()
        os.kill(os.getpid(), NUMBER)

# Whoever runs the tests in the background may ignore the signal.
signal.signal(signal.SIGINT, signal.default_int_handler)
sys.addaudithook(interrupt)
"""
# From the first import of our own to the last, and third parties between.
IMPORTS = [
    "vaylix_server.cli.command",
    "click",
    "vaylix_server.app.server",
    "asyncio",
    "vaylix_storage.errors",
    "vaylix_server.cli.tools.storage",
]
TOOLS = [
    ["storage", "verify"],
    ["storage", "dump"],
    ["storage", "repair"],
    ["keys", "status"],
    ["keys", "rotate"],
    ["pitr", "inspect"],
]
AS_PROCESS_1 = ("unshare", "--map-root-user", "--pid", "--fork", "--kill-child")
ONE_LINE = (EXIT_INTERRUPTED, "vaylix: interrupted\n")


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("written") / "data"
    with ServerProcess(path):
        pass
    return path


def environment(hook_dir: Path, event: str, name: str, number: int) -> dict[str, str]:
    """Return variables with which a process sends itself a signal at that event."""
    hook = HOOK.replace("EVENT", repr(event)).replace("NAME", repr(name))
    (hook_dir / "sitecustomize.py").write_text(hook.replace("NUMBER", str(int(number))))
    return {**os.environ, "PYTHONPATH": str(hook_dir)}


def interrupted(
    hook_dir: Path, event: str, name: str, words: Sequence[object], number: int = signal.SIGINT
) -> tuple[int, str]:
    """Run `vaylix` and send it a signal then; return its exit code and standard error."""
    finished = subprocess.run(
        [sys.executable, "-m", "vaylix_server", *map(str, words)],
        env=environment(hook_dir, event, name, number),
        capture_output=True,
        text=True,
        check=False,
        timeout=SECONDS_MAX,
    )
    return finished.returncode, finished.stderr


@pytest.mark.parametrize("name", IMPORTS)
def test_while_all_is_imported_there_is_one_line_and_exit_130(name: str, tmp_path: Path) -> None:
    data = tmp_path / "data"
    server, tool = ["--data-dir", data, "--port", "0"], ["storage", "verify", "--data-dir", data]
    for words in [server] if name == "vaylix_server.app.server" else [server, tool]:
        assert interrupted(tmp_path, "import", name, words) == ONE_LINE
    assert not data.exists()


def test_a_tool_does_not_import_the_server(written: Path, tmp_path: Path) -> None:
    words = ["storage", "verify", "--data-dir", written]
    assert interrupted(tmp_path, "import", "vaylix_server.app.server", words)[0] == 0


@pytest.mark.parametrize("tool", TOOLS, ids=" ".join)
def test_a_tool_at_work_ends_with_one_line_and_130(
    tool: Sequence[str], written: Path, tmp_path: Path
) -> None:
    words = [*tool, "--data-dir", written]
    assert interrupted(tmp_path, "open", "keyring.bin", words) == ONE_LINE


def test_a_copy_that_is_interrupted_leaves_no_target(written: Path, tmp_path: Path) -> None:
    target = tmp_path / "target"
    words = ["storage", "copy", "--data-dir", written, "--target-dir", target]
    assert interrupted(tmp_path, "os.rename", "node.json.tmp", words) == ONE_LINE
    assert not target.exists()
    # This event does not occur, and what is left of the first copy does not stand in the way.
    code, errors = interrupted(tmp_path, "none", "", words)
    assert code == 0
    assert errors.startswith("the result reaches up to ")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_start_exits_with_0_and_the_next_one_recovers(
    number: int, tmp_path: Path
) -> None:
    data = tmp_path / "data"
    words = ["--data-dir", data, "--port", "0"]
    assert interrupted(tmp_path, "os.rename", "node.json.tmp", words, number) == (0, "")
    with ServerProcess(data) as server:
        server.admin().close()


@pytest.mark.parametrize("name", IMPORTS)
def test_sigterm_ends_it_while_all_is_imported(name: str, tmp_path: Path) -> None:
    words = ["--data-dir", tmp_path / "data", "--port", "0"]
    assert interrupted(tmp_path, "import", name, words, signal.SIGTERM) == (-signal.SIGTERM, "")
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGUSR1])
def test_a_server_survives_other_signals_from_the_first_moment(number: int, tmp_path: Path) -> None:
    variables = environment(tmp_path, "import", IMPORTS[0], number)
    name = signal.Signals(number).name
    with ServerProcess(tmp_path / "data", environment=variables) as server:
        server.signal(number)
        server.admin().close()
        assert server.stop() == 0
    assert sum(name in line for line in server.lines) == 2


@pytest.fixture
def hangups_count():
    """Let a child begin as in a terminal, though these tests may run under `nohup`."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)


@pytest.mark.usefixtures("hangups_count")
def test_a_tool_exits_on_sighup(written: Path, tmp_path: Path) -> None:
    words = ["storage", "verify", "--data-dir", written]
    ended = interrupted(tmp_path, "import", IMPORTS[0], words, signal.SIGHUP)
    assert ended == (-signal.SIGHUP, "")


@pytest.mark.skipif(
    subprocess.run([*AS_PROCESS_1, "true"], capture_output=True, check=False).returncode != 0,
    reason="no new process namespace is allowed here",
)
def test_process_1_of_a_container_takes_a_sigterm_while_it_is_loading(tmp_path: Path) -> None:
    words = ["--data-dir", tmp_path / "data", "--port", "0"]
    finished = subprocess.run(
        [*AS_PROCESS_1, sys.executable, "-m", "vaylix_server", *map(str, words)],
        env=environment(tmp_path, "import", IMPORTS[0], signal.SIGTERM),
        capture_output=True,
        check=False,
        timeout=SECONDS_MAX,
    )
    assert finished.returncode == 128 + signal.SIGTERM
    assert not (tmp_path / "data").exists()
