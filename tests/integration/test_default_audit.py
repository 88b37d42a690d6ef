"""The records that all three ports leave without `--audit-commands`."""

import json
import re

import pytest

import vaylix_protocol as vtp
from support.http_port import PASSWORD, operation, serve_http
from support.local_cluster import LocalCluster, until
from support.resp import login_with, serve_resp
from support.whole_engine import WholeEngine
from vaylix_server import Settings
from vaylix_server.audit import trail
from vaylix_server.telemetry import sampling
from vaylix_server.testing import serve_in_memory

DENIED = "SRV-017"


def events(data, kind):
    lines = (data / "audit.log").read_text().split("\n")[:-1]
    return [event for event in map(json.loads, lines) if event["event_type"] == kind]


def commands(data):
    return [(e["username"], e["opcode"], e["error_code"]) for e in events(data, "command")]


def executed(names):
    return [("vaylix", name, None) for name in names.split()]


def denied(names):
    return [("ann", name, DENIED) for name in names.split()]


@pytest.mark.parametrize("engine", [{}, {"data_engine": "in-memory", "data_engine_url": "unused"}])
async def test_commands_on_all_keys_are_recorded_once(tmp_path, engine):
    async with serve_in_memory(
        tmp_path, Settings(**engine), extra_plugins=[WholeEngine()]
    ) as server:
        admin = await server.login()
        dump = (await admin.ask(vtp.Backup())).data.decode()
        await admin.ask_all([vtp.Restore(dump), vtp.BackupTo("a"), vtp.RestoreFrom("a")])
        await admin.ask_all([vtp.DumpDownload(0), vtp.Set(b"k", b"v"), vtp.Clear(), vtp.Get(b"k")])
    assert commands(tmp_path / "data") == executed(
        "BACKUP RESTORE BACKUP_TO RESTORE_FROM BACKUP CLEAR"
    )


async def test_a_clear_is_recorded_when_it_runs_even_if_its_client_has_left(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        admin, leaving = await server.login(), await server.login()
        for end in (vtp.Discard(), vtp.Exec()):
            await admin.ask_all([vtp.Multi(), vtp.Clear(), vtp.Set(b"k", b"v"), end])
        leaving.send(vtp.Clear())
        leaving.close()

        async def is_cleared():
            return await admin.ask(vtp.Get(b"k")) == vtp.NotFound()

        await until(is_cleared)
    assert commands(tmp_path / "data") == executed("CLEAR CLEAR")


async def test_refusals_in_a_pipeline_and_by_a_concurrent_revoke_are_recorded(tmp_path):
    async with serve_http(tmp_path) as server:
        await server.user(write="a*")
        ann = await server.memory.login("ann", PASSWORD)
        await ann.ask_all([vtp.Set(b"a", b""), vtp.Set(b"b", b""), vtp.Get(b"a"), vtp.Clear()])
        await ann.ask_all([vtp.Backup(), vtp.ShowUsers(), vtp.DropRole("app")])
        server.admin.send(vtp.RevokeRole("app", "ann"))
        while not isinstance(await ann.ask(vtp.Incr(b"a1")), vtp.ErrorReply):
            pass
    assert commands(tmp_path / "data") == denied("SET GET CLEAR BACKUP SHOW_USERS INCR")


@pytest.mark.medium
async def test_the_redis_port_records_flushes_and_refusals(tmp_path):
    async with serve_resp(tmp_path) as server:
        admin, ann = await server.login(), await login_with(server, read="a*")
        await admin.ask_all("FLUSHALL", "FLUSHDB", "SELECT 1", "SET k v", "FLUSHDB")
        await ann.ask_all("GET a", "GET b", "HSET a f v", "FLUSHALL", "FLUSHDB", "KEYS *")
        await ann.ask_all("MULTI", "SET a v", "EXEC")
        for key in "ab":
            await ann.ask(["EVAL", "redis.pcall('SET', KEYS[1], 'v')", "1", key])
    assert commands(tmp_path / "data") == [
        *executed("FLUSHALL FLUSHDB FLUSHDB"),
        *denied("GET HSET FLUSHALL FLUSHDB KEYS SET EVAL EVAL"),
    ]


async def test_the_http_port_records_refusals_and_the_deletion_of_all_keys(tmp_path):
    async with serve_http(tmp_path) as server:
        for client in (server.client, await server.user(read="a*")):
            for line in ("GET kv/a", "GET kv/b", "DELETE kv/a?recurse", "DELETE kv/?recurse"):
                await client.ask(line)
            await client.ask("PUT txn", [operation("delete-tree", "a")])
    assert commands(tmp_path / "data") == executed("CLEAR") + denied(
        "KV_GET KV_DELETE KV_DELETE TXN"
    )


@pytest.mark.medium
async def test_only_the_node_of_the_client_records_a_forwarded_request(tmp_path):
    async with LocalCluster(tmp_path, follower_mode="serve", disable_auth=False) as cluster:
        leader, follower, _ = await cluster.roles()
        await leader.ask(vtp.CreateUser("ann", PASSWORD))
        client = await follower.connect()
        await client.ask_all([vtp.Clear(), vtp.Auth("ann", PASSWORD), vtp.Set(b"k", b"v")])
        client.close()
    assert commands(follower.settings.data_dir) == executed("CLEAR") + denied("SET")
    assert commands(leader.settings.data_dir) == []


@pytest.mark.medium
async def test_commands_that_change_the_mode_or_role_of_a_node_name_their_user(tmp_path):
    async with LocalCluster(tmp_path, disable_auth=False) as cluster:
        node = (await cluster.roles())[1]
        await node.client.ask_all([vtp.MaintenanceOnFor("disk"), vtp.MaintenanceOff()])
        await node.client.ask_all([vtp.PauseReplication(), vtp.ResumeReplication()])
        await node.ask(vtp.PromoteFollower())
    names = (
        "MAINTENANCE_ON_FOR MAINTENANCE_OFF PAUSE_REPLICATION RESUME_REPLICATION PROMOTE_FOLLOWER"
    )
    recorded = [(user, name) for user, name, _ in commands(node.settings.data_dir)]
    assert recorded == [("vaylix", name) for name in names.split()]


async def test_a_flood_of_refusals_is_counted_and_hides_no_other_command(tmp_path):
    async with serve_http(tmp_path) as server:
        await server.user()
        for _ in range(2):
            ann = await server.memory.login("ann", PASSWORD)
            await ann.ask_all([vtp.Get(b"k")] * 100)
        await ann.ask(vtp.Clear())
    assert commands(tmp_path / "data") == denied("GET " * 60 + "CLEAR")
    assert [e["details"] for e in events(tmp_path / "data", "audit_events_suppressed")] == [
        {"username": "ann", "host": "memory", "opcode": "GET", "error_code": DENIED, "count": "140"}
    ]


async def test_successful_commands_have_no_rate_limit(tmp_path):
    count = sampling.RECORDS_MAX + 1
    async with serve_in_memory(tmp_path) as server:
        await (await server.login()).ask_all([*[vtp.Clear()] * count, vtp.Backup(), vtp.Backup()])
    assert commands(tmp_path / "data") == executed("CLEAR " * count + "BACKUP BACKUP")


async def test_each_period_reports_its_count_and_begins_anew(tmp_path, monkeypatch):
    monkeypatch.setattr(trail, "SAMPLING_SECONDS", 0.0)

    async def is_reported():
        return events(tmp_path / "data", "audit_events_suppressed")

    async with serve_in_memory(tmp_path) as server:
        audit = server.server.services.audit
        assert sum(audit.sample("ann", "h", "GET", DENIED) for _ in range(61)) == 60
        await until(is_reported)
        assert audit.sample("ann", "h", "GET", DENIED)


def test_many_users_get_a_bounded_number_of_records_and_counters():
    sampler = sampling.Sampler()
    kinds = [(str(user), "h", "GET", DENIED) for user in range(3000) for _ in range(10)]
    passed = sum(sampler.admit(kind, has_capacity=True) for kind in kinds)
    assert passed <= sampling.RECORDS_MAX + 2 * sampling.KINDS_MAX
    assert len(sampler.suppressed) <= 2 * sampling.KINDS_MAX + 1
    assert passed + sum(sampler.suppressed.values()) == len(kinds)


async def test_a_failing_log_refuses_no_backup_and_keeps_its_queue_for_logins(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(trail, "WAITING_EVENTS_MAX", 16)
    log, moved = tmp_path / "data" / "audit.log", tmp_path / "moved"
    async with serve_in_memory(tmp_path, Settings(audit_fail_policy="block")) as server:
        admin = await server.login()
        log.rename(moved)
        await admin.ask(vtp.UnlockUser("ann"))

        async def has_failed():
            return "audit_failed" in str(await admin.ask(vtp.Health()))

        await until(has_failed)
        assert isinstance(await admin.ask(vtp.Backup()), vtp.Value)
        assert await admin.ask_all([vtp.Clear()] * 20) == [vtp.Ok()] * 20
        moved.rename(log)
    assert not events(log.parent, "audit_events_lost")
    (suppressed,) = events(log.parent, "audit_events_suppressed")
    assert commands(log.parent)[:2] == executed("BACKUP CLEAR")
    assert len(commands(log.parent)) + int(suppressed["details"]["count"]) == 21


@pytest.mark.medium
@pytest.mark.parametrize(
    ("secret", "password"), [("twelve-byte5", "vaylix"), ("token" * 99, "vaylix"), ("weak", "weak")]
)
async def test_a_secret_as_the_user_name_is_in_no_log(tmp_path, secret, password):
    settings = Settings(password=password, audit_commands=True, log_requests=True)
    async with serve_in_memory(tmp_path, settings) as server:
        admin, client = await server.login(), await server.handshake()
        assert (await client.ask_all([vtp.Auth(secret, "vaylix")] * 6))[-1].code == "SRV-031"
        (alias,) = re.findall(r"user (\S+) is locked out", server.output.getvalue())
        assert await admin.ask(vtp.UnlockUser(alias)) == vtp.CountReply(1)
        await admin.ask(vtp.UnlockUser(secret))
    output = server.output.getvalue().replace(str(tmp_path), "")
    assert f"unlocked {alias}\n" * 2 == "".join(re.findall("unlocked .*\n", output))
    assert {e["details"]["username"] for e in events(tmp_path / "data", "auth")} == {
        "vaylix",
        alias,
    }
    assert secret[:12] not in output + (tmp_path / "data" / "audit.log").read_text()


@pytest.mark.medium
async def test_a_locked_name_without_a_user_is_listed_and_unlocked_by_its_alias(tmp_path):
    name = "billing-service-eu"
    async with serve_in_memory(tmp_path) as server:
        admin, client = await server.login(), await server.handshake()
        await client.ask_all([vtp.Auth(name, PASSWORD)] * 5)
        ((lock, _),) = (await admin.ask(vtp.ShowLocks())).pairs
        assert lock.decode() == f"{name} from memory"
        (alias,) = re.findall(r"unknown-\w+", server.output.getvalue())
        assert await admin.ask(vtp.UnlockUser(alias)) == vtp.CountReply(1)
