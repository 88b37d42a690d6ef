"""A shutdown abandons work that takes too long, and loses no acknowledged write."""

from __future__ import annotations

import asyncio
from pathlib import Path

import vaylix_protocol as vtp
from vaylix_protocol import Ok, Reply, Value
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory


async def test_a_hung_command_and_the_final_snapshot_are_abandoned(tmp_path: Path) -> None:
    async def wait_for_ever() -> Reply:
        await asyncio.Event().wait()
        raise AssertionError

    async with serve_in_memory(tmp_path, Settings(stop_timeout_seconds=1)) as server:
        client = await server.login()
        assert await client.ask(vtp.Set(b"k", b"v")) == Ok()
        server.server.services.tasks.start(wait_for_ever(), lambda _reply: None)
    output = server.output.getvalue()
    assert "no time for a last snapshot" in output
    assert output.endswith("stopped; everything acknowledged is on disk\n")
    async with serve_in_memory(tmp_path) as server:
        assert await (await server.login()).ask(vtp.Get(b"k")) == Value(b"v")
