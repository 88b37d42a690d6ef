"""The Tab key completes the command in each shell, as a person would try it."""

import os
import pty
import select
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

SECONDS_MAX = 60
# Without -u, zsh prompts if other users may write to a folder of its completions, as to
# /usr/share on the runners of GitHub. `open` is such a folder.
COMPINIT = "autoload -U compinit; fpath+=~/open; compinit -D -u"
# Each without the configuration of whoever runs the tests.
SHELLS = {
    "bash": (["--norc", "--noprofile", "-i"], 'eval "$(vaylix completion bash)"'),
    "zsh": (["-f", "-i"], f'{COMPINIT}; eval "$(vaylix completion zsh)"'),
    "fish": (["--no-config", "--private", "-i"], "vaylix completion fish | source"),
}


class Typist:
    """A shell in a terminal."""

    def __init__(self, command, environment):
        self._terminal, other = pty.openpty()
        # fish wants to control its terminal.
        self._shell = subprocess.Popen(
            ["setsid", "--ctty", *command], stdin=other, stdout=other, stderr=other, env=environment
        )
        os.close(other)
        self._seen = ""

    def type(self, keys):
        self._seen = ""
        os.write(self._terminal, keys.encode())

    def wait_for(self, text):
        end = time.monotonic() + SECONDS_MAX
        while text not in self._seen:
            ready, _, _ = select.select([self._terminal], [], [], end - time.monotonic())
            assert ready, self._seen
            self._seen += os.read(self._terminal, 4096).decode(errors="replace")

    def close(self):
        self._shell.kill()
        self._shell.wait()
        os.close(self._terminal)


@pytest.mark.long
@pytest.mark.parametrize("shell", SHELLS)
def test_the_tab_key_completes_tools_and_flags(tmp_path, shell):
    if shutil.which(shell) is None:
        pytest.skip(f"missing: apt-get install -y {shell}")
    flags, load = SHELLS[shell]
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {"PATH": path, "HOME": str(tmp_path), "TERM": "xterm", "LC_ALL": "C.UTF-8"}
    typist = Typist([shell, *flags], environment)
    try:
        typist.type(f"{load}; echo load''ed\n")
        typist.wait_for("loaded")
        typist.type("vaylix storage ver\t")
        typist.wait_for("verify")
        typist.type(" --data-d\t")
        typist.wait_for("--data-dir")
        (tmp_path / "secret.txt").touch()
        typist.type(f"\x15{load.replace('vaylix', 'vaylix-client')}; echo load''ed\n")
        typist.wait_for("loaded")
        typist.type("vaylix-client --password-f\t")
        typist.wait_for("ile")
        typist.type(f"{tmp_path}/sec\t")
        typist.wait_for("ret.txt")
        typist.type(" show repl\t")
        typist.wait_for("ication")
    finally:
        typist.close()
