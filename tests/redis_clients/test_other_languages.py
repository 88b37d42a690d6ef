"""Redis clients for Node.js and Go, unmodified and as locked: `nox -s redis_clients`."""

import shutil
import subprocess
from pathlib import Path

import pytest

from support.environment import USER_VARIABLES
from support.resp_process import program, resp_url

HERE = Path(__file__).parent


@pytest.fixture
def url(tmp_path):
    with resp_url(tmp_path / "data") as url:
        yield url


@pytest.fixture(scope="module")
def node_project(tmp_path_factory):
    home = shutil.copytree(HERE / "node", tmp_path_factory.mktemp("clients") / "node")
    install = [program("npm"), "ci", "--ignore-scripts", "--no-audit", "--no-fund"]
    subprocess.run(install, cwd=home, env=USER_VARIABLES, check=True)
    return home


@pytest.mark.parametrize("script", ["node_redis.js", "ioredis.js", "keyv.js"])
def test_a_client_for_node_works(node_project, url, script):
    subprocess.run([program("node"), script, url], cwd=node_project, check=True, timeout=60)


# With an empty cache, Go compiles for minutes on a busy machine.
@pytest.mark.timeout(1200)
def test_go_redis_works(url):
    command = [program("go"), "run", ".", url]
    subprocess.run(command, cwd=HERE / "go", env=USER_VARIABLES, check=True)
