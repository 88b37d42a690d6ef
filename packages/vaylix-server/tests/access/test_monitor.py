"""The permission `monitor`: the state of the server, without keys, users or audit records."""

import asyncio
import json
from contextlib import asynccontextmanager

import vaylix_protocol as vtp
from vaylix_server.settings import Settings
from vaylix_server.testing import MemoryEngine, serve_in_memory

PASSWORD = "correct horse 1"
NEW_USER = (vtp.CreateUser("ann", PASSWORD), vtp.CreateRole("ops"), vtp.GrantRole("ops", "ann"))
STATUS = (vtp.ShowCluster(), vtp.ShowReplication(), vtp.ShowClients(), vtp.ShowSlow())
DENIED = vtp.error_reply(vtp.ErrorCode.PERMISSION_DENIED)


@asynccontextmanager
async def clients(tmp_path):
    """Yield the administrator, and ann, whose role ops has no grant yet."""
    async with serve_in_memory(tmp_path, Settings()) as server:
        admin = await server.login()
        await admin.ask_all(NEW_USER)
        yield admin, await server.login("ann", PASSWORD)


async def test_monitor_shows_the_status_and_no_key_user_list_lockout_or_audit_record(tmp_path):
    async with clients(tmp_path) as (admin, ann):
        await admin.ask(vtp.GrantPermission("monitor", "*", "ops"))
        await admin.ask(vtp.Set(b"private-key", b"private-value"))
        for command in (*STATUS, vtp.Info(), vtp.Metrics()):
            assert "private-" not in str((await ann.ask(command)).pairs)
        for line in (
            *("get private-key", "scan 0", "show users", "show roles", "show locks", "show audit"),
            *("close client 1", "maintenance on", "backup"),
        ):
            assert await ann.ask(vtp.grammar.parse_typed_line(line)) == DENIED, line


async def test_monitor_is_granted_listed_and_revoked_by_its_name(tmp_path):
    async with clients(tmp_path) as (admin, ann):
        assert await admin.ask(vtp.GrantPermission("Monitor", "*", "ops")) == vtp.Ok()
        assert (b"ops", b"monitor on *") in (await admin.ask(vtp.ShowRoles())).pairs
        assert (await ann.ask(vtp.ShowGrants())).pairs[0][1] == b"role=ops monitor on *"
        assert (b"permissions", b"metrics,monitor") in (await ann.ask(vtp.WhoAmI())).pairs
        assert await admin.ask(vtp.RevokePermission("monitor", "*", "ops")) == vtp.Ok()
        refusal = await admin.ask(vtp.GrantPermission("monitor", "app/*", "ops"))
        assert (refusal.code, "omit the pattern" in refusal.message) == ("SRV-018", True)
        for command in (*STATUS, vtp.Info()):
            assert await ann.ask(command) == DENIED


async def test_no_pattern_of_metrics_covers_monitor(tmp_path):
    async with clients(tmp_path) as (admin, ann):
        assert await admin.ask(vtp.GrantPermission("metrics", "*", "ops")) == vtp.Ok()
        for pattern in ("<*", "monitor"):
            refusal = await admin.ask(vtp.GrantPermission("metrics", pattern, "ops"))
            assert refusal.code == "SRV-040"
        for command in STATUS:
            assert await ann.ask(command) == DENIED


async def test_servers_that_share_their_users_share_monitor(tmp_path):
    settings = Settings(
        data_engine="in-memory", data_engine_url="-", share_users=True, password=PASSWORD
    )
    plugins = [MemoryEngine()]
    async with serve_in_memory(tmp_path / "a", settings, extra_plugins=plugins) as first:
        await (await first.login()).ask_all([*NEW_USER, vtp.GrantPermission("monitor", "*", "ops")])
    async with serve_in_memory(tmp_path / "b", settings, extra_plugins=plugins) as second:
        replies = await (await second.login("ann", PASSWORD)).ask_all(STATUS)
        assert set(map(type, replies)) == {vtp.Entries}


async def test_audit_records_call_the_grant_monitor(tmp_path):
    async with clients(tmp_path) as (admin, _):
        await admin.ask(vtp.GrantPermission("monitor", "*", "ops"))
        await admin.ask(vtp.RevokePermission("monitor", "*", "ops"))
        while "rbac_revoke_permission" not in str(reply := await admin.ask(vtp.ShowAudit())):
            await asyncio.sleep(0.01)
    details = [json.loads(text)["details"] for _, text in reply.pairs]
    grants = [(each["permission"], each["pattern"]) for each in details if "permission" in each]
    assert grants == [("monitor", "*")] * 2
