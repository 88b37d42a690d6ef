"""No background task or thread ends without a report."""

import asyncio
from unittest.mock import Mock

import pytest

import vaylix_protocol as vtp
from support.nodes import until
from vaylix_node.internal.system.log_thread import LogThread
from vaylix_server import hookimpl
from vaylix_server.builtin.backup_directory import DirectoryStore
from vaylix_server.interfaces import AuditScheme, DataEngine, StorageBackend
from vaylix_server.settings import Settings
from vaylix_server.testing import MemoryEngine, serve_in_memory
from vaylix_storage.backend import memory_storage


class Panic(BaseException):
    """Like the panic of a library in Rust."""


class Plugin:
    def __init__(self, part):
        self.part = part

    @hookimpl
    def vaylix_audit_sinks(self):
        return [AuditScheme(name="own", open=lambda _: self.part)]

    @hookimpl
    def vaylix_storage_backends(self):
        return [StorageBackend(name="own", open=lambda _: self.part)]

    @hookimpl
    def vaylix_data_engines(self):
        return [
            DataEngine(
                name="own",
                open=lambda _: self.part,
                how_to_count="",
                how_to_clear="",
                how_to_back_up="",
            )
        ]


async def reported(server, client, name):
    """Wait for a problem in the log, and return HEALTH, which must have it too."""
    await until(lambda: f"[server.health] {name}" in server.output.getvalue())
    health = dict((await client.ask(vtp.Health())).pairs)
    assert name.encode() in health[b"reason"]
    return health


@pytest.mark.parametrize("kind", [Panic, asyncio.CancelledError])
async def test_the_end_of_the_maintenance_of_an_engine_is_reported(tmp_path, monkeypatch, kind):
    async def tend():
        raise kind

    monkeypatch.setattr("vaylix_server.write.engine.lifecycle.MAINTAIN_SECONDS", 0.01)
    store, settings = MemoryEngine(), Settings(data_engine="own", data_engine_url="own://")
    async with serve_in_memory(tmp_path, settings, extra_plugins=[Plugin(store)]) as server:
        store.tend = tend
        await reported(server, await server.login(), "task_failed_engine_maintenance")


async def test_the_end_of_the_audit_sink_is_reported(tmp_path):
    plugin, settings = Plugin(Mock(send=Mock(side_effect=Panic))), Settings(audit_sink="own://")
    async with serve_in_memory(tmp_path, settings, extra_plugins=[plugin]) as server:
        health = await reported(server, await server.login(), "task_failed_audit_sink")
    assert (health[b"status"], health[b"ready"]) == (b"degraded", b"true")


async def test_the_end_of_the_audit_writer_applies_the_fail_policy(tmp_path, monkeypatch):
    async with serve_in_memory(tmp_path, Settings(audit_fail_policy="block")) as server:
        with monkeypatch.context() as patch:
            patch.setattr("vaylix_audit.AuditLog.append_occurrences", Mock(side_effect=Panic))
            health = await reported(server, await server.login(), "task_failed_audit_log")
    assert health[b"ready"] == b"false"


async def test_the_end_of_the_log_thread_reaches_the_handler_that_stops_the_server():
    loop, thread = asyncio.get_running_loop(), LogThread()
    failure = loop.create_future()
    loop.set_exception_handler(lambda _, context: failure.set_result(context["exception"]))
    thread.submit(Mock(side_effect=Panic), Mock())
    assert isinstance(await failure, Panic)
    thread.close()


@pytest.mark.medium
@pytest.mark.parametrize("kind", [Panic, SystemExit])
async def test_the_backup_reports_a_panic_of_its_store_and_goes_on(tmp_path, monkeypatch, kind):
    (tmp_path / "backup").mkdir()
    (key := tmp_path / "key").write_text("5a" * 32)
    url = str(tmp_path / "backup")
    settings = Settings(backup_url=url, backup_key_file=key, backup_interval_seconds=1)
    put = DirectoryStore.put
    monkeypatch.setattr(DirectoryStore, "put", Mock(side_effect=kind("invalid header")))
    async with serve_in_memory(tmp_path, settings) as server:
        health = await reported(server, await server.login(), "backup_failed")
        assert b"invalid header" in health[b"reason"]
        monkeypatch.setattr(DirectoryStore, "put", put)
        await until(lambda: "backup_failed: resolved" in server.output.getvalue())


async def test_the_end_of_a_retried_retention_is_reported_and_save_fails(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_server.snapshots.snapshotter.RETRY_SECONDS", 0.01)
    storage = memory_storage()
    failures = Mock(side_effect=[OSError, RuntimeError])
    monkeypatch.setattr(type(storage.snapshots), "archive", failures)
    async with serve_in_memory(
        tmp_path, Settings(storage_backend="own"), extra_plugins=[Plugin(storage)]
    ) as server:
        client = await server.login()
        await client.ask_all([vtp.Set(b"k", b"v"), vtp.Save()])
        await reported(server, client, "task_failed_snapshot")
        assert "restart the server" in (await client.ask(vtp.Save())).message
