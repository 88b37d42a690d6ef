"""Each live setting takes effect at a reload, also for open connections on every port."""

import asyncio
import json
from contextlib import asynccontextmanager, closing
from dataclasses import fields
from types import SimpleNamespace

import pytest

import vaylix_protocol as vtp
from support.http_port import HttpClient
from support.local_cluster import until
from support.reloads import Configured
from support.resp import RespClient
from vaylix_server import Settings
from vaylix_server.testing import MemoryEngine, serve_in_memory
from vaylix_storage.internal import SHARD_COUNT

pytestmark = pytest.mark.medium

VALUE = b"x" * 10_000
FIRST, SECOND, THIRD = "first secret 123", "second secret 123", "third secret 123"


@asynccontextmanager
async def serve(directory, **settings):
    listen = "resp=127.0.0.1:0,consul=127.0.0.1:0"
    async with serve_in_memory(directory, Settings(listen=listen, **settings)) as memory:
        own = await memory.login()
        redis = RespClient(*memory.open_stream("resp"))
        web = HttpClient(*memory.open_stream("consul"))

        async def write(key):
            """Return for each port whether it has stored a key with this prefix."""
            return [
                await own.ask(vtp.Set(f"{key}-own".encode(), VALUE)) == vtp.Ok(),
                await redis.ask(["SET", f"{key}-redis", VALUE]) == "OK",
                (await web.ask(f"PUT kv/{key}-web", VALUE)).status == 200,
            ]

        with closing(redis.writer), closing(web.writer):
            assert await redis.ask("AUTH vaylix vaylix") == "OK"
            assert all(await write("first"))
            yield SimpleNamespace(
                memory=memory,
                services=memory.server.services,
                reload=Configured(memory.server).reload,
                own=own,
                redis=redis,
                write=write,
            )


def records(directory, event_type):
    lines = (directory / "data/audit.log").read_text().splitlines()
    return [record for record in map(json.loads, lines) if record["event_type"] == event_type]


async def comes_true(condition):
    async def probe():
        return condition()

    await until(probe)


async def test_a_quota_below_the_data_refuses_growth_on_all_ports_and_deletes_nothing(tmp_path):
    async with serve(tmp_path) as site:
        assert all(await site.write("team/a"))
        assert await site.reload(memory_quotas="team/*=20000") == {"applied": "memory-quotas"}
        assert not any(await site.write("team/b"))
        assert await site.own.ask(vtp.DbSize()) == vtp.CountReply(6)
        await site.reload(memory_quotas="team/*=1MiB")
        assert all(await site.write("team/b"))
        await site.reload(max_memory_bytes=1)
        assert not any(await site.write("other"))
        await site.reload()
        assert all(await site.write("other"))


async def test_a_cache_evicts_only_its_own_keys_when_prefixes_move(tmp_path):
    async with serve(tmp_path, memory_quotas="aa/*=1GiB:evict") as site:
        table = site.services.keyspace.table
        for number in range(20):
            assert all([*await site.write(f"aa/{number}"), *await site.write(f"bb/{number}")])
        # The new cache gets the number of the old one.
        await site.reload(memory_quotas="bb/*=100000:evict")
        await comes_true(lambda: table.quota_bytes()[0] <= 100_000)
        assert sum(key.startswith(b"aa/") for key in table.entries()) == 60
        await site.reload()
        assert table.quota_bytes()[0] > 60 * len(VALUE)


async def test_other_requests_run_while_keys_are_counted(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_server.limits.memory._COUNT_STEP_SECONDS", -1)
    async with serve(tmp_path) as site:
        table = site.services.keyspace.table
        reloading = asyncio.create_task(site.reload(memory_quotas="*=1GiB"))
        while not table.quotas:
            await asyncio.sleep(0)
        assert table.count_shard() > SHARD_COUNT // 2
        assert all(await site.write("meanwhile"))
        await reloading
        sizes = [len(key) + len(entry.value) + 128 for key, entry in table.entries().items()]
        assert table.quota_bytes() == [sum(sizes)]


async def test_audited_keys_come_and_go_on_all_ports(tmp_path):
    async with serve(tmp_path) as site:
        await site.write("flags/before")
        await site.reload(audit_keys="flags/*")
        await site.write("flags/during")
        assert await site.redis.ask(["EVAL", "redis.call('SET', KEYS[1], 1)", 1, "flags/s"]) is None
        await site.reload()
        await site.write("flags/after")
    keys = [record["details"]["key"] for record in records(tmp_path, "key_change")]
    assert keys == ["flags/during-own", "flags/during-redis", "flags/during-web", "flags/s"]


async def test_a_search_names_the_time_before_a_key_was_audited(tmp_path):
    async def skipped():
        return dict((await site.own.ask(vtp.SearchAudit(text="flags/a"))).pairs)[b"skipped"]

    async with serve(tmp_path) as site:
        await site.reload(max_connections=99)
        await site.reload(audit_keys="flags/*")
        assert (await until(skipped)).count(b"that --audit-keys lacked until then") == 1


async def test_the_audit_policy_and_the_timeouts_follow(tmp_path):
    async with serve(tmp_path) as site:
        await site.reload(
            audit_fail_policy="block", handshake_timeout_seconds=1, transaction_max_seconds=1
        )
        assert site.services.audit.blocks
        assert await site.own.ask(vtp.Multi()) == vtp.Ok()
        await site.memory.connect().closed.wait()

        async def has_expired():
            await asyncio.sleep(0.1)
            return getattr(await site.own.ask(vtp.Get(b"k")), "code", "") == "SRV-034"

        await until(has_expired)


async def test_a_rate_limit_comes_and_goes_on_all_ports(tmp_path):
    async with serve(tmp_path) as site:
        await site.reload(requests_per_second=1, request_burst=1)
        rounds = [await site.write("key") for _ in range(20)]
        assert not any(map(all, zip(*rounds, strict=True)))
        await site.reload()
        assert all([all(await site.write("key")) for _ in range(20)])


async def test_an_idle_timeout_reaches_open_connections(tmp_path):
    async with serve(tmp_path) as site:
        await site.reload(idle_timeout_seconds=1)
        await comes_true(lambda: not site.services.clients)


async def test_a_lower_connection_limit_closes_nothing(tmp_path):
    async with serve(tmp_path) as site:
        await site.reload(max_connections=2)
        assert all(await site.write("key"))
        late = RespClient(*site.memory.open_stream("resp"))
        with closing(late.writer):
            assert await late.ask("AUTH vaylix vaylix") != "OK"
        assert await site.redis.ask("CONFIG GET maxclients") == [b"maxclients", b"2"]


async def test_requests_are_logged_in_the_new_format(tmp_path):
    async with serve(tmp_path) as site:
        await site.reload(log_requests=True, log_format="json")
        before = len(site.memory.output.getvalue())
        await site.write("key")
        assert len([*map(json.loads, site.memory.output.getvalue()[before:].splitlines())]) >= 3


async def test_the_slow_threshold_reaches_all_ports(tmp_path):
    async with serve(tmp_path, slow_command_threshold_ms=0) as site:
        await site.reload(slow_command_threshold_ms=1)
        assert site.services.slow_log.threshold_seconds == 0.001
        # Everything takes longer than this.
        site.services.slow_log.threshold_seconds = 1e-12
        await site.write("key")
        slow = b" ".join(text for _, text in (await site.own.ask(vtp.ShowSlow())).pairs)
        assert all(port in slow for port in (b"port=vtp2", b"port=resp", b"port=consul"))


async def test_the_lockout_follows_its_limits(tmp_path):
    async with serve(tmp_path) as site:
        await site.reload(auth_failure_limit=1, auth_lockout_seconds=77)
        await (await site.memory.handshake()).ask(vtp.Auth("ann", "wrong"))
        ((_, left),) = (await site.own.ask(vtp.ShowLocks())).pairs
        assert 0 < int(left.removeprefix(b"seconds=")) <= 77


async def test_snapshots_sweeps_and_dumps_follow_their_settings(tmp_path):
    async with serve(tmp_path, expiration_sweep_interval_seconds=3600) as site:
        assert await site.redis.ask("SET brief value PX 1") == "OK"
        await site.reload(
            expiration_sweep_interval_seconds=None, snapshot_interval_seconds=1, backup_retain=1
        )
        await comes_true(lambda: site.services.keyspace.expired_count)
        await comes_true(lambda: site.services.metrics.snapshots)
        for name in ("a.json", "b.json"):
            assert await site.own.ask(vtp.BackupTo(name)) == vtp.Ok()
        assert [path.name for path in tmp_path.glob("data/backups/?.json")] == ["b.json"]


async def test_the_audit_log_rotates_at_the_new_size(tmp_path):
    async with serve(tmp_path) as site:
        await site.reload(audit_rotate_bytes=4096, audit_retain_files=1, audit_keys="*")
        for number in range(30):
            await site.write(f"key{number}")
        await comes_true(lambda: [*tmp_path.glob("data/audit-*.log")])
        first = min(tmp_path.glob("data/audit-*.log"))
        for number in range(30):
            await site.write(f"key{number}")
        await comes_true(lambda: not first.exists())


async def test_compression_is_offered_as_configured(tmp_path):
    async with serve(tmp_path) as site:
        await site.reload(disable_compression=True)
        assert site.services.protocol_settings.compression is vtp.Compression.NONE


async def test_the_backup_gets_the_new_interval(tmp_path):
    (key := tmp_path / "key").write_text("ab" * 32)
    (tmp_path / "backup").mkdir()
    async with serve(tmp_path, backup_url=str(tmp_path / "backup"), backup_key_file=key) as site:
        await site.reload(backup_interval_seconds=2)
        assert site.services.diagnostics.backup.interval_seconds == 2


async def test_info_shows_each_live_value_at_once(tmp_path):
    values = {
        one.name: 5000
        for one in fields(Settings)
        if "is_live" in one.metadata and one.name.endswith(("_seconds", "_ms", "_limit"))
    } | {"backup_interval_seconds": 7, "handshake_timeout_seconds": 7}
    async with serve(tmp_path) as site:
        await site.reload(**values)
        info = dict((await site.own.ask(vtp.Info())).pairs)
    assert {name: int(info[f"runtime.{name}".encode()]) for name in values} == values


ENGINE = {"data_engine": "in-memory", "data_engine_url": "-"}


@pytest.mark.parametrize(
    "kind", [{}, ENGINE, ENGINE | {"share_users": True}], ids=["alone", "engine", "shared users"]
)
async def test_a_new_password_ends_the_old_one_and_outlasts_a_restart(tmp_path, kind):
    engine = MemoryEngine()

    def serve_with(password):
        return serve_in_memory(
            tmp_path, Settings(password=password, **kind), extra_plugins=[engine]
        )

    async with serve_with(FIRST) as memory:
        file, old = Configured(memory.server), await memory.login()
        assert await old.ask(vtp.MaintenanceOn()) == vtp.Ok()
        assert await file.reload(password=SECOND) == {"applied": "password"}
        assert (await old.ask(vtp.Get(b"k"))).code == "SRV-007"
        admin = await memory.login("vaylix", SECOND)
        commands = [vtp.MaintenanceOff(), vtp.AlterUserPassword("vaylix", THIRD)]
        assert await admin.ask_all(commands) == [vtp.Ok()] * 2
        # Neither the unchanged file, nor one that follows ALTER USER, ends a session.
        for password in (SECOND, THIRD):
            assert "warning" not in await file.reload(password=password)
            assert await admin.ask(vtp.Get(b"k")) == vtp.NotFound()
        assert "replaces no other" in (await file.reload(password="vaylix"))["warning"]
    async with serve_with(THIRD) as memory:
        await memory.login()
    assert "secret 123" not in (tmp_path / "data/audit.log").read_text()


async def test_a_late_server_of_an_engine_does_not_undo_an_alter_user(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_server.app.new_password._WAIT_SECONDS", 0)
    settings, plugins = Settings(password=FIRST, share_users=True, **ENGINE), [MemoryEngine()]
    async with (
        serve_in_memory(tmp_path / "a", settings, extra_plugins=plugins) as first,
        serve_in_memory(tmp_path / "b", settings, extra_plugins=plugins) as late,
    ):
        await Configured(first.server).reload(password=SECOND)
        await comes_true(lambda: "has the configured password" in first.output.getvalue())
        admin = await first.login("vaylix", SECOND)
        assert await admin.ask(vtp.AlterUserPassword("vaylix", THIRD)) == vtp.Ok()
        assert "ALTER USER" in (await Configured(late.server).reload(password=SECOND))["warning"]
        await comes_true(lambda: "keeps the password that was set" in late.output.getvalue())
        await late.login("vaylix", THIRD)


async def test_the_password_of_another_user_waits_for_the_restart(tmp_path):
    async with serve_in_memory(tmp_path, Settings(password=FIRST)) as memory:
        reply = await Configured(memory.server).reload(user="root", password=SECOND)
        assert reply == {"applied": "none", "pending_restart": "password,user"}
        await memory.login("vaylix", FIRST)
