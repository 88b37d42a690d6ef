"""The clients of the release before this one watch and lock at the present server."""

import subprocess
import sys
from pathlib import Path

import pytest

from compat.test_rolling_upgrade import RELEASES, release, wrapper_of  # noqa: F401
from vaylix_server.testing import ClusterProcesses


@pytest.mark.long
@pytest.mark.parametrize("commit", RELEASES, ids=lambda commit: commit[:7])
def test_they_watch_a_key_and_a_prefix_and_wait_for_a_lock(release, tmp_path):  # noqa: F811
    with ClusterProcesses(tmp_path, "--disable-auth", count=2) as cluster:
        (follower,) = set(cluster.nodes) - {cluster.wait_for_leader()}
        cluster.wait_until_current(follower)
        for node in cluster.nodes.values():
            url = f"vaylix://127.0.0.1:{node.address[1]}"
            program = [sys.executable, Path(__file__).with_name("watcher.py"), url]
            ended = subprocess.run(
                [*wrapper_of(release), *program], capture_output=True, text=True, check=False
            )
            assert ended.returncode == 0, ended.stderr
            assert Path(ended.stdout).is_relative_to(release)
