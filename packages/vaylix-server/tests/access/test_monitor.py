"""The permission `monitor`: the state of the server, without keys, users or audit records."""

import pytest

import vaylix_protocol as vtp
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory

PASSWORD = "correct horse 1"
STATUS = (vtp.ShowCluster(), vtp.ShowReplication(), vtp.ShowClients(), vtp.ShowSlow())
DENIED = vtp.error_reply(vtp.ErrorCode.PERMISSION_DENIED)


@pytest.fixture
async def clients(tmp_path):
    """The administrator, and ann, whose role ops has no grant yet."""
    async with serve_in_memory(Settings(data_dir=tmp_path)) as server:
        admin, ann = await server.handshake(), await server.handshake()
        for command in (
            vtp.Auth("vaylix", "vaylix"),
            vtp.CreateUser("ann", PASSWORD),
            vtp.CreateRole("ops"),
            vtp.GrantRole("ops", "ann"),
        ):
            assert await admin.ask(command) == vtp.Ok()
        assert await ann.ask(vtp.Auth("ann", PASSWORD)) == vtp.Ok()
        yield admin, ann


async def test_monitor_shows_the_status_and_no_key_user_list_lockout_or_audit_record(clients):
    admin, ann = clients
    await admin.ask(vtp.GrantPermission("monitor", "*", "ops"))
    await admin.ask(vtp.Set(b"private-key", b"private-value"))
    for command in (*STATUS, vtp.Info(), vtp.Metrics()):
        assert "private-" not in str((await ann.ask(command)).pairs)
    for line in (
        *("get private-key", "scan 0", "show users", "show roles", "show locks", "show audit"),
        *("close client 1", "maintenance on", "backup"),
    ):
        assert await ann.ask(vtp.grammar.parse_typed_line(line)) == DENIED, line


async def test_monitor_is_granted_listed_and_revoked_by_its_name(clients):
    admin, ann = clients
    assert await admin.ask(vtp.GrantPermission("Monitor", "*", "ops")) == vtp.Ok()
    assert (b"ops", b"monitor on *") in (await admin.ask(vtp.ShowRoles())).pairs
    assert (await ann.ask(vtp.ShowGrants())).pairs[0][1] == b"role=ops monitor on *"
    assert (b"permissions", b"metrics,monitor") in (await ann.ask(vtp.WhoAmI())).pairs
    assert await admin.ask(vtp.RevokePermission("monitor", "*", "ops")) == vtp.Ok()
    refusal = await admin.ask(vtp.GrantPermission("monitor", "app/*", "ops"))
    assert (refusal.code, "omit the pattern" in refusal.message) == ("SRV-018", True)
    for command in (*STATUS, vtp.Info()):
        assert await ann.ask(command) == DENIED


async def test_no_pattern_of_metrics_covers_monitor(clients):
    admin, ann = clients
    for pattern in ("*", "<*", "monitor"):
        assert await admin.ask(vtp.GrantPermission("metrics", pattern, "ops")) == vtp.Ok()
    for command in STATUS:
        assert await ann.ask(command) == DENIED
