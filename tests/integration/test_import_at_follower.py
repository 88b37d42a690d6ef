"""An import through the local socket works at any node, though followers redirect by default."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster

CLIENT = Path(sys.executable).with_name("vaylix-client")
LINES = b'{"key":"deleted","value":"old"}\n{"key":"kept","value":"old"}\n'


async def shell(node, *words: str) -> tuple[int, str]:
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), asyncio.subprocess.PIPE)
    command = CLIENT, "--data-dir", node.settings.data_dir, *words
    process = await asyncio.create_subprocess_exec(*command, **pipes)
    said = b"".join(await process.communicate(LINES))
    return process.returncode, said.decode()


@pytest.mark.medium
async def test_a_follower_forwards_a_local_import_and_no_other_write(tmp_path_factory) -> None:
    async with LocalCluster(
        tmp_path_factory.mktemp("nodes"), 2, follower_mode="redirect"
    ) as cluster:
        leader, follower = await cluster.roles()
        assert await leader.ask(vtp.Set(b"kept", b"new")) == vtp.Ok()
        code, said = await shell(follower, "import", "-", "--on-conflict", "skip")
        assert code == 0, said
        found = await leader.ask(vtp.Read((b"deleted", b"kept")))
        assert [item.value for item in found.items] == [b"old", b"new"]
        assert "SRV-037" in (await shell(follower, "set", "k", "v"))[1]
