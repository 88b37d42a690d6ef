"""Maintenance mode: what it refuses and why, and that a restart finds it again."""

from __future__ import annotations

import asyncio
import json
import threading
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from vaylix_protocol import ErrorReply, Ok, Value
from vaylix_server.app.build_info import IS_COMPILED
from vaylix_server.backups.dumps import service
from vaylix_server.settings import Settings
from vaylix_server.testing import WireClient, serve_in_memory

REFUSED = "maintenance mode is enabled"


async def refusal(client: WireClient, command: vtp.Command) -> str:
    reply = await client.ask(command)
    assert isinstance(reply, ErrorReply), reply
    assert reply.code == "SRV-033"
    return reply.message


async def status(client: WireClient) -> dict[str, str]:
    reply = await client.ask(vtp.MaintenanceStatus())
    assert isinstance(reply, vtp.Entries), reply
    return {key.decode(): value.decode() for key, value in reply.pairs}


async def test_writes_are_refused_with_the_reason_and_reads_go_on(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path) as server:
        client, other = await server.login(), await server.login()
        await client.ask(vtp.Set(b"k", b"v"))
        assert await client.ask(vtp.MaintenanceOnFor("new disk")) == Ok()
        for command in (vtp.Set(b"k", b"w"), vtp.Incr(b"n"), vtp.Multi(), vtp.MaintenanceOn()):
            assert await refusal(other, command) == f"{REFUSED}: new disk"
        # Runs of them, as a pipeline brings them.
        replies = await other.ask_all([vtp.Set(b"k", b"w"), vtp.Get(b"k"), vtp.Set(b"k", b"w")])
        assert [getattr(reply, "code", reply) for reply in replies] == [
            "SRV-033",
            Value(b"v"),
            "SRV-033",
        ]
        path = str(server.settings.data_dir / "maintenance.mode")
        assert await status(other) == {
            "enabled": "true",
            "path": path,
            "reason": "new disk",
            "scope": "node",
        }
        assert await client.ask(vtp.MaintenanceOff()) == Ok()
        assert await status(other) == {"enabled": "false", "path": path}
        assert await other.ask(vtp.Set(b"k", b"w")) == Ok()
        assert await client.ask(vtp.MaintenanceOff()) == Ok()
        assert await client.ask(vtp.MaintenanceOn()) == Ok()
        assert await refusal(other, vtp.Set(b"k", b"v")) == REFUSED


async def test_it_is_answered_once_all_earlier_writes_are_settled(tmp_path, monkeypatch) -> None:
    entries = [
        {"key": f"k{n:05}", "value_base64": "", "expires_at_ms": None, "version": 1}
        for n in range(3000)
    ]
    dump = {"version": 2, "created_at_ms": 1, "source_engine_version": 3, "source_sequence": 9}
    async with serve_in_memory(tmp_path, Settings(max_value_bytes=1 << 20)) as server:
        client, operator = await server.login(), await server.login()
        # The restore lasts until the mode is on, however long the file of that takes.
        is_on, parse = threading.Event(), service.parse_document
        monkeypatch.setattr(service, "parse_document", lambda text: is_on.wait(60) and parse(text))
        client.send(vtp.Restore(json.dumps(dump | {"entries": entries})))
        client.send(vtp.Incr(b"n"))
        await asyncio.sleep(0)
        operator.send(vtp.MaintenanceOn())
        watcher = await server.login()
        while (b"enabled", b"true") not in (await watcher.ask(vtp.MaintenanceStatus())).pairs:
            pass
        is_on.set()
        assert await operator.receive() == Ok()
        assert await operator.ask(vtp.Count()) == vtp.CountReply(3000)
        assert await client.receive() == vtp.CountReply(3000)
        # It came behind the restore, so after the mode had changed.
        assert getattr(await client.receive(), "code", "") == "SRV-033"


@pytest.mark.parametrize("text", ["maintenance=on\n", ""], ids=["version 0.9", "by hand"])
async def test_a_restart_finds_it_again(tmp_path: Path, text: str) -> None:
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await client.ask(vtp.MaintenanceOnFor("move\nto another rack")) == Ok()
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await refusal(client, vtp.Clear()) == f"{REFUSED}: move\nto another rack"
        assert "[WARN] [server.startup] maintenance mode is on" in server.output.getvalue()
        assert await client.ask(vtp.MaintenanceOff()) == Ok()
        path = server.settings.data_dir / "maintenance.mode"
        assert not path.exists()
    path.write_text(text, encoding="utf-8")
    async with serve_in_memory(tmp_path) as server:
        assert await refusal(await server.login(), vtp.Clear()) == REFUSED


async def test_a_mode_that_would_not_survive_is_not_begun(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        obstacle = server.settings.data_dir / "maintenance.mode.tmp"
        obstacle.mkdir()
        reply = await client.ask(vtp.MaintenanceOn())
        assert isinstance(reply, ErrorReply)
        assert reply.code == "SRV-004"
        assert await client.ask(vtp.Set(b"k", b"v")) == Ok()
        obstacle.rmdir()


async def test_where_nothing_is_kept_it_works_without_a_file(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path, Settings(storage_backend="memory")) as server:
        client = await server.login()
        assert await client.ask(vtp.MaintenanceOn()) == Ok()
        assert await status(client) == {"enabled": "true", "path": "none", "scope": "node"}
        assert await refusal(client, vtp.Set(b"k", b"v")) == REFUSED


@pytest.mark.skipif(IS_COMPILED, reason="methods of compiled classes cannot be replaced")
async def test_it_begins_though_earlier_writes_are_not_settled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in a cluster without a majority."""
    async with serve_in_memory(tmp_path) as server:
        client, operator = await server.login(), await server.login()
        is_settled = asyncio.Event()
        with monkeypatch.context() as patch:
            patch.setattr(server.server.services.direct_path, "wait_applied", is_settled.wait)
            operator.send(vtp.MaintenanceOn())
            while not server.server.services.maintenance.is_on:
                await asyncio.sleep(0)
            assert await refusal(client, vtp.Set(b"k", b"v")) == REFUSED
            is_settled.set()
            assert await operator.receive() == Ok()


async def test_without_authentication_no_user_is_named(tmp_path):
    async with serve_in_memory(tmp_path, Settings(disable_auth=True)) as server:
        client = await server.handshake()
        assert await client.ask(vtp.MaintenanceOn()) == Ok()
        assert "an anonymous client turned maintenance on" in server.output.getvalue()
