"""A node that may lack writes of its cluster writes no dump, unless its operator insists."""

from __future__ import annotations

import asyncio
import json

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from vaylix_protocol import Ok, Set

pytestmark = pytest.mark.medium

DUMPS = [vtp.Backup(), vtp.BackupTo("nightly.json"), vtp.DumpDownload(0)]


def assert_refused(reply, reason: str) -> None:
    assert reply.code == "SRV-037"
    assert reason in reply.message
    assert "MAINTENANCE ON at this node" in reply.message


@pytest.mark.parametrize("mode", ["serve", "redirect"])
async def test_a_paused_node_refuses_each_kind_of_dump_and_keeps_the_good_one(tmp_path, mode):
    async with LocalCluster(tmp_path, backup_dir=tmp_path / "d", follower_mode=mode) as cluster:
        leader, paused, _ = await cluster.roles()
        assert await paused.ask(vtp.PauseReplication()) == Ok()
        assert await leader.client.ask_all([Set(b"k", b"v"), DUMPS[1]]) == [Ok()] * 2
        good = {path: path.read_bytes() for path in (tmp_path / "d").iterdir()}
        for command in DUMPS:
            assert_refused(await paused.ask(command), "paused")
        assert {path: path.read_bytes() for path in (tmp_path / "d").iterdir()} == good
        assert paused.server.services.backups.last_at_ms is None


async def test_the_last_node_gives_its_keys_after_maintenance_on(tmp_path):
    async with LocalCluster(tmp_path, count=2, disable_auth=False) as cluster:
        leader, alone = await cluster.roles()
        assert await leader.ask(Set(b"k", b"v")) == Ok()
        assert await alone.ask(vtp.Get(b"k")) == vtp.Value(b"v")
        assert "warning" not in json.loads((await alone.ask(vtp.Backup())).data)
        await leader.stop()
        await alone.wait_for(ready="false")
        assert_refused(await alone.ask(vtp.Backup()), "not reached a leader")
        assert_refused(await alone.ask(DUMPS[1]), "may lack writes")
        assert await alone.ask(vtp.MaintenanceOn()) == Ok()
        dump = (await alone.ask(vtp.Backup())).data.decode()
        assert [entry["key"] for entry in json.loads(dump)["entries"]] == ["k"]
        assert "may be old" in alone.output.getvalue()
        # Its password may have changed elsewhere, so a new login is sent no keys.
        newcomer = await alone.connect()
        assert_refused(await newcomer.ask(vtp.Backup()), "then BACKUP TO")
        assert await newcomer.ask(vtp.BackupTo("old.json")) == Ok()
        reformatted = json.dumps(json.loads(dump), indent=1)
        for verify in (vtp.BackupVerifyFrom("old.json"), vtp.BackupVerify(reformatted)):
            report = await alone.fields(verify)
            assert (report["status"], "may be old" in report["warning"]) == ("ok", True)
        assert await alone.ask(vtp.MaintenanceOff()) == Ok()
        await leader.start()
        leader, _ = await cluster.roles()
        assert await leader.ask(vtp.Restore(dump)) == vtp.CountReply(1)


async def test_the_last_node_with_its_key_elsewhere_needs_no_backup_directory(tmp_path):
    flags = {"disable_auth": False, "key_file": tmp_path / "outside.key"}
    async with LocalCluster(tmp_path, count=2, **flags) as cluster:
        leader, alone = await cluster.roles()
        assert await leader.ask(Set(b"k", b"v")) == Ok()
        assert await alone.ask(vtp.Get(b"k")) == vtp.Value(b"v")
        await leader.stop()
        await alone.wait_for(ready="false")
        newcomer = await alone.connect()
        assert (await newcomer.ask(DUMPS[1])).code == "SRV-027"
        assert_refused(await newcomer.ask(vtp.Backup()), "then BACKUP TO")
        assert await newcomer.ask_all([vtp.MaintenanceOn(), DUMPS[1]]) == [Ok()] * 2
        document = json.loads((alone.settings.backup_directory / "nightly.json").read_bytes())
        assert [entry["key"] for entry in document["entries"]] == ["k"]


async def test_a_dump_waits_for_an_election(tmp_path):
    async with LocalCluster(tmp_path, count=2) as cluster:
        leader, follower = await cluster.roles()
        assert await leader.ask(Set(b"k", b"v")) == Ok()
        # The elections of this cluster are far shorter than the start of a node on a busy machine.
        source = follower.server.services.backups._source
        object.__setattr__(source, "election_seconds", 60)
        await leader.stop()
        await follower.wait_for(ready="false")
        dump = asyncio.ensure_future(follower.ask(DUMPS[1]))
        await until(lambda: is_running(follower))
        await leader.start()
        assert await dump == Ok()
        document = json.loads((follower.settings.backup_directory / "nightly.json").read_bytes())
        assert ("warning" in document, len(document["entries"])) == (False, 1)


async def test_a_node_that_falls_behind_while_its_dump_is_queued_refuses_it(tmp_path):
    async with LocalCluster(tmp_path, count=2) as cluster:
        _, follower = await cluster.roles()
        other = await follower.connect()
        async with follower.server.services.backups._source.exclusive():
            dump = asyncio.ensure_future(other.ask(DUMPS[1]))
            await until(lambda: is_locked(follower))
            assert await follower.ask(vtp.PauseReplication()) == Ok()
        assert_refused(await dump, "(replication_paused)")
        assert list(follower.settings.backup_directory.iterdir()) == []


async def is_running(node) -> bool:
    return bool(node.server.services.tasks._tasks)


async def is_locked(node) -> bool:
    return node.server.services.backups._files_lock.locked()


async def test_a_replica_refuses_a_dump_as_soon_as_it_stops_following(tmp_path):
    async with LocalCluster(tmp_path, count=1, replication_stale_after_seconds=600) as cluster:
        (leader,) = await cluster.roles()
        upstream = f"127.0.0.1:{leader.settings.port}"
        replica = await cluster.add("replica", replication_upstream=upstream)
        await replica.wait_for(ready="true")
        problems = replica.server.services.problems
        problems.report("disk_stalled", "a write waits", stops_service=True)
        assert_refused(await replica.ask(vtp.Backup()), "(disk_stalled)")
        problems.resolve("disk_stalled")
        await leader.stop()
        await replica.wait_for_line("lost contact with")
        assert (await replica.health())["ready"] == "true"
        assert_refused(await replica.ask(DUMPS[1]), "(awaiting_leader)")
