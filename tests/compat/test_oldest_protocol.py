"""The client works with the oldest vaylix-protocol that its range allows."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from compat.record import export, git
from support.environment import USER_VARIABLES
from vaylix_server.testing import ServerProcess

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]
PROTOCOL, CLIENT = "packages/vaylix-protocol", "packages/vaylix-client"
BUILD_HOOK = "packages/vaylix-server/hatch_build.py"
# The versions of vaylix-protocol before that of the checkout, oldest first.
RELEASES = {
    "0.10.0": "79324c418507699d39e764601490e34818e3e889",
    "0.11.0": "71d06f0689028c3898748eed2ec7470296fab0ae",
    "0.12.0": "097d748849b4c10b4cbd0ca2942f0d2df75de6f8",
    "0.13.0": "03b0c9e4c795506b5e3b3d542e0a14bb4b769f6d",
    "0.14.0": "69f1eafa38d35c53d7a61d29d5dd1b2a3869a882",
    "0.15.0": "66e35406176b6a485d0729cafb63efd58b9389ce",
    "0.16.0": "c286f3a109b7967a99c3fe962335bcb5c5d9eb3e",
    "0.17.0": "c1dfe6dfc97a77548e0da734ab6d64a930280bf4",
    "0.18.0": "1053a8be10521aeb9a27844e5042c219e3c338e6",
}
PROGRAM = """
import asyncio, importlib, pkgutil, sys
import vaylix_client, vaylix_protocol

for package in (vaylix_client, vaylix_protocol):
    assert package.__file__.startswith(sys.argv[2]), package.__file__
for module in pkgutil.walk_packages(vaylix_client.__path__, "vaylix_client."):
    if not module.name.endswith(("__main__", "_windows_job")):
        importlib.import_module(module.name)

async def main():
    async with await vaylix_client.connect(sys.argv[1]) as client:
        async with client.lock("lock", ttl=60) as lock, client.transaction() as tx:
            tx.check(lock)
            tx.set("key", "value")
        assert (await client.add("count", 2)).value == 2
        async for item in client.watch("key"):
            print(item.value)
            break

asyncio.run(main())
"""


def project(package: str) -> dict:
    return tomllib.loads((ROOT / package / "pyproject.toml").read_text(encoding="utf-8"))["project"]


def numbers(version: str) -> list[int]:
    return [int(part) for part in f"{version}.0".split(".")[:3]]


def oldest_allowed() -> str:
    (floor,) = re.findall(r"vaylix-protocol>=([\d.]+)", " ".join(project(CLIENT)["dependencies"]))
    known = [*RELEASES, project(PROTOCOL)["version"]]
    found = [version for version in known if numbers(version) == numbers(floor)]
    assert found, f"{floor} is missing from RELEASES"
    return found[0]


def install(protocol_version: str, work: Path) -> Path:
    """Install the client and that protocol package into a folder, and return the folder."""
    # Copies, because uv would reuse an uncompiled build of the checkout for other installations.
    unneeded = shutil.ignore_patterns("tests", "benchmarks", "__pycache__")
    shutil.copytree(ROOT / CLIENT, work / CLIENT, ignore=unneeded)
    if commit := RELEASES.get(protocol_version):
        if git("rev-parse", "--is-shallow-repository").strip() == b"true":
            pytest.skip("this shallow clone lacks the release")
        export(commit, work, PROTOCOL)
    else:
        shutil.copytree(ROOT / PROTOCOL, work / PROTOCOL, ignore=unneeded)
    (work / BUILD_HOOK).parent.mkdir()
    shutil.copy(ROOT / BUILD_HOOK, work / BUILD_HOOK)
    if not shutil.which("uv"):
        pytest.skip("uv is not installed")
    target = work / "installed"
    options = ["--no-deps", "--no-sources", f"--python={sys.executable}", f"--target={target}"]
    subprocess.run(
        ["uv", "pip", "install", *options, work / CLIENT, work / PROTOCOL],
        cwd=work,
        env=USER_VARIABLES | {"VAYLIX_BUILD": "python"},
        check=True,
    )
    assert (target / f"vaylix_protocol-{protocol_version}.dist-info").is_dir()
    return target


def use_client(installed: Path, port: int) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", PROGRAM, f"vaylix://vaylix:vaylix@127.0.0.1:{port}", installed],
        env=os.environ | {"PYTHONPATH": str(installed)},
        capture_output=True,
        text=True,
        check=False,
    )


def test_the_client_works_with_the_oldest_protocol_that_it_allows(tmp_path: Path) -> None:
    installed = install(oldest_allowed(), tmp_path)
    with ServerProcess(tmp_path / "data") as server:
        finished = use_client(installed, server.address[1])
    assert (finished.returncode, finished.stdout) == (0, "b'value'\n"), finished.stderr
