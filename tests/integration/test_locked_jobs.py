"""The job of `vaylix-client lock` is gone before a real server lets its lock expire."""

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from vaylix_client import blocking
from vaylix_server.testing import ServerProcess

pytestmark = pytest.mark.long

SHELL = Path(sys.executable).with_name("vaylix-client")
# Prints the id of a descendant that has left the process group, and ignores SIGTERM.
JOB = "setsid sh -c 'trap \"\" TERM; echo $$; exec sleep 600' & wait"


# On a busy machine, a shorter lease can end before the job has started.
@pytest.mark.parametrize(("ttl", "grace"), [("3", "4"), ("3", "0")])
@pytest.mark.parametrize("event", ["outage", "stop", "ctrl-z", "kill"])
def test_the_job_is_gone_before_its_lock(tmp_path, event, ttl, grace):
    with ServerProcess(tmp_path / "data") as server:
        url = f"vaylix://127.0.0.1:{server.address[1]}"
        words = [SHELL, "--url", url, "lock", "job", "--ttl", ttl, "--grace", grace, "--"]
        with (
            blocking.connect(url) as client,
            # A group in our session, since the system does not suspend an orphaned one.
            subprocess.Popen(
                [*words, "sh", "-c", JOB], stdout=subprocess.PIPE, process_group=0
            ) as shell,
        ):
            try:
                descendant = int(shell.stdout.readline())
                if event == "outage":
                    client.maintenance_on()
                elif event == "ctrl-z":
                    os.killpg(shell.pid, signal.SIGTSTP)
                else:
                    shell.send_signal(signal.SIGSTOP if event == "stop" else signal.SIGKILL)
                while client.exists("job"):
                    time.sleep(0.02)
                # A suspended shell cannot reap it, so it may be left as a zombie.
                with suppress(FileNotFoundError, ProcessLookupError):
                    assert "State:\tZ" in Path(f"/proc/{descendant}/status").read_text()
            finally:
                shell.kill()
