"""Cluster maintenance: what it refuses, and that it is part of the replicated state."""

from __future__ import annotations

import asyncio
import json
import threading

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.simulated_cluster import simulate
from vaylix_protocol import Ok
from vaylix_replication.messages import AppendReply
from vaylix_server.access import CreateRole
from vaylix_server.backups.dumps import service
from vaylix_server.cli.command import root_command
from vaylix_server.settings import Settings
from vaylix_server.state.maintenance import SetMaintenance
from vaylix_server.testing import MemoryEngine, serve_in_memory
from vaylix_server.write.changes import submit_change
from vaylix_storage import commands as log

ON, OFF = vtp.ClusterMaintenanceOn("moving"), vtp.ClusterMaintenanceOff()
SET = vtp.Set(b"k", b"v")
REFUSAL = vtp.ErrorReply(
    "SRV-033", "Maintenance Mode Enabled", "maintenance mode is enabled for the cluster: moving"
)


async def fields(client, command) -> dict[str, str]:
    pairs = (await client.ask(command)).pairs
    return {key.decode(): value.decode() for key, value in pairs if key != b"path"}


async def test_it_refuses_writes_and_allows_reads_and_work_on_nodes(tmp_path) -> None:
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await client.ask_all([SET, vtp.ClusterMaintenanceOn(), ON]) == [Ok()] * 3
        refused = [SET, SET, vtp.Incr(b"n"), vtp.Multi(), vtp.CreateRole("r"), vtp.Restore("{}")]
        assert await client.ask_all(refused) == [REFUSAL] * len(refused)
        assert await client.ask(vtp.Get(b"k")) == vtp.Value(b"v")
        assert await client.ask_all([vtp.Save(), vtp.BackupTo("frozen.json")]) == [Ok()] * 2
        assert "standalone" in (await client.ask(vtp.ClusterRemove("n"))).message
        health = await fields(client, vtp.Health())
        assert (health["maintenance_mode"], health["maintenance_scope"]) == ("true", "cluster")
        assert await client.ask_all([OFF, OFF, SET]) == [Ok()] * 3
        assert "maintenance_scope" not in await fields(client, vtp.Health())


async def test_each_scope_ends_only_by_its_own_command(tmp_path) -> None:
    async with serve_in_memory(tmp_path) as server:
        client, node_on = await server.login(), vtp.MaintenanceOnFor("a disk")
        assert await client.ask_all([ON, node_on]) == [Ok()] * 2
        assert await fields(client, vtp.MaintenanceStatus()) == {
            "enabled": "true",
            "reason": "a disk",
            "scope": "node,cluster",
            "cluster_reason": "moving",
        }
        assert await client.ask_all([vtp.MaintenanceOff(), SET]) == [Ok(), REFUSAL]
        assert await client.ask_all([node_on, OFF]) == [Ok()] * 2
        assert (await client.ask(SET)).message.endswith("enabled: a disk")


async def test_a_restore_that_has_begun_is_completed_first(tmp_path, monkeypatch) -> None:
    entry = {"key": "k", "value_base64": "", "expires_at_ms": None, "version": 1}
    dump = {"version": 2, "created_at_ms": 1, "source_engine_version": 3, "source_sequence": 9}
    async with serve_in_memory(tmp_path) as server:
        client, operator, watcher = [await server.login() for _ in range(3)]
        has_begun, may_end, parse = threading.Event(), threading.Event(), service.parse_document

        def parse_later(text):
            has_begun.set()
            return may_end.wait(60) and parse(text)

        monkeypatch.setattr(service, "parse_document", parse_later)
        client.send(vtp.Restore(json.dumps(dump | {"entries": [entry]})))
        await asyncio.to_thread(has_begun.wait, 60)
        operator.send(ON)
        while await watcher.ask(SET) != REFUSAL:
            pass
        may_end.set()
        assert await operator.receive() == Ok()
        assert await client.receive() == vtp.CountReply(1)


@pytest.mark.parametrize("saves", [False, True], ids=["log", "snapshot"])
async def test_a_restart_finds_it_again_and_a_new_administrator_can_end_it(tmp_path, saves) -> None:
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert set(await client.ask_all([ON, *[vtp.Save()] * saves])) == {Ok()}
    async with serve_in_memory(tmp_path, Settings(password="another one 1")) as server:
        assert "refused until CLUSTER MAINTENANCE OFF" in server.output.getvalue()
        client = await server.handshake()
        replies = await client.ask_all([vtp.Auth("vaylix", "another one 1"), SET, OFF, SET])
        assert replies == [Ok(), REFUSAL, Ok(), Ok()]


async def test_the_audit_log_the_dump_and_a_recovery_to_a_point_in_time_show_it(tmp_path) -> None:
    async with serve_in_memory(tmp_path) as server:
        assert await (await server.login()).ask_all([ON, OFF]) == [Ok()] * 2
        data = server.settings.data_dir
    events = map(json.loads, (data / "audit.log").read_text().splitlines())
    assert [
        (event["event_type"], event["username"], event["details"])
        for event in events
        if "maintenance" in event["event_type"]
    ] == [
        ("cluster_maintenance_on", "vaylix", {"result": "ok", "reason": "moving"}),
        ("cluster_maintenance_off", "vaylix", {"result": "ok"}),
    ]

    def run(*words) -> str:
        result = CliRunner().invoke(root_command(), [str(word) for word in words])
        assert result.exit_code == 0, result.output
        return result.stdout

    lines = run("storage", "dump", "--json", "--data-dir", data).splitlines()
    begin, end = (json.loads(line) for line in lines if '"maintenance"' in line)
    assert {"principal": "vaylix", "enabled": True, "reason": "moving"} in begin.values()
    for entry, reply in ((begin, REFUSAL), (end, Ok())):
        target = tmp_path / str(entry["index"])
        target.mkdir()
        directories = ("--source-dir", data, "--target-dir", target / "data")
        run("pitr", "restore", *directories, "--to-sequence", entry["index"])
        async with serve_in_memory(target) as server:
            assert await (await server.login()).ask(SET) == reply


async def test_with_a_data_engine_it_cannot_begin_but_can_end(tmp_path) -> None:
    async with serve_in_memory(tmp_path) as server:
        assert await (await server.login()).ask(ON) == Ok()
    engine = MemoryEngine()
    (record,) = engine.vaylix_data_engines()
    settings = Settings(data_engine=record.name, data_engine_url="anywhere")
    async with serve_in_memory(tmp_path, settings, extra_plugins=[engine]) as server:
        client = await server.login()
        assert await client.ask_all([SET, OFF, SET]) == [REFUSAL, Ok(), Ok()]
        refusal = await client.ask(ON)
        assert refusal.code == "SRV-016"
        assert "MAINTENANCE ON to each" in refusal.message


async def settle(world):
    """End all faults; return the nodes, the leader first."""
    world.drops = lambda _name, _message: False
    await world.heal()
    return sorted(world.nodes.values(), key=lambda node: not node.driver.status.is_active_leader)


def switch(node, *, enabled: bool, principal: str = ""):
    return submit_change(node.path, SetMaintenance(principal, enabled, "moving"), 0)


def test_no_write_takes_effect_behind_the_entry_on_any_node_whoever_leads() -> None:
    async def scenario(world):
        first, *_ = await settle(world)
        assert (await switch(first, enabled=True, principal="dropped")).code == "SRV-007"
        await first.ask(log.Set(b"k", b"before"))
        # Admitted before the entry is applied, and logged behind it.
        world.drops = lambda _, message: isinstance(message, AppendReply)
        begun = asyncio.ensure_future(switch(first, enabled=True))
        await asyncio.sleep(0.1)
        late = first.ask(log.Set(b"k", b"late"))
        await settle(world)
        assert (await begun, await late) == (None, [REFUSAL])
        first.crash()
        await asyncio.sleep(10)
        second, *_ = nodes = await settle(world)
        assert await second.ask(log.Set(b"k", b"after the failover")) == [REFUSAL]
        assert await submit_change(second.path, CreateRole("", "r"), 0) == REFUSAL
        assert await switch(second, enabled=False) is None
        assert await second.ask(log.Incr(b"n")) == [1]
        for node in nodes:
            node.crash()
        for node in await settle(world):
            read = node.machine.keyspace.apply([log.MGet((b"k", b"n"))], 0, want_results=True)
            assert (read, dict(node.machine.access.roles)) == ([(b"before", b"1")], {})

    simulate(scenario)


@pytest.mark.parametrize("enabled", [True, False])
def test_a_node_learns_of_its_beginning_or_end_from_a_snapshot(*, enabled: bool) -> None:
    async def scenario(world):
        leader, behind, _ = await settle(world)
        await switch(leader, enabled=not enabled)
        await settle(world)
        told = []
        behind.machine.on_maintenance = told.append
        world.drops = lambda name, _: name == behind.name
        await switch(leader, enabled=enabled)
        for number in range(40):
            await leader.ask(log.SetNx(b"%d" % number, world.chance.randbytes(2000)))
        await leader.take_snapshot()
        await settle(world)
        assert world.installed_snapshots
        assert told[-1] == ("moving" if enabled else None)

    simulate(scenario)
