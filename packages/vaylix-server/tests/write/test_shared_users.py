"""Users, roles and cluster maintenance that the servers of a data engine share."""

import asyncio
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from vaylix_server.errors import SettingsError, StartupError
from vaylix_server.interfaces import EngineUnavailableError, OutcomeUnknownError, SharedRow
from vaylix_server.settings import Settings
from vaylix_server.testing import MemoryEngine, serve_in_memory
from vaylix_server.write.engine import lifecycle, shared_users

pytestmark = pytest.mark.medium

FIRST, SECOND, APP = "first secret 123", "second secret 123", "app secret 12345"
SHARING = Settings(data_engine="in-memory", data_engine_url="-", share_users=True, password=FIRST)
OK, SET, GET = vtp.Ok(), vtp.Set(b"k", b"1"), vtp.Get(b"k")
NEW_APP = [vtp.CreateUser("app", APP), vtp.GrantRole("admin", "app")]
NO_LOGIN = vtp.ErrorCode.AUTH_REQUIRED.code
DENIED = vtp.ErrorCode.PERMISSION_DENIED.code
WRONG = vtp.ErrorCode.AUTH_FAILED.code
MAINTENANCE = vtp.ErrorCode.MAINTENANCE_MODE.code


@pytest.fixture
def engine():
    return MemoryEngine()


@pytest.fixture
def serve(tmp_path, engine, monkeypatch):
    """Servers do not poll, so a refusal cannot be due to timing."""
    monkeypatch.setattr(lifecycle, "POLL_SECONDS", 3600)
    monkeypatch.setattr(lifecycle, "PROPAGATION_SECONDS", 0)
    return lambda name, **settings: serve_in_memory(
        tmp_path / name, replace(SHARING, **settings), extra_plugins=[engine]
    )


async def change(server, *commands):
    assert await (await server.login()).ask_all(commands) == [OK] * len(commands)


async def log_in(server, user, password):
    reply = await (await server.handshake()).ask(vtp.Auth(user, password))
    return getattr(reply, "code", reply)


async def unreachable(*_):
    raise EngineUnavailableError("no route")


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ([vtp.DropUser("app")], NO_LOGIN),
        ([vtp.DropUser("app"), *NEW_APP], NO_LOGIN),
        ([vtp.RevokeRole("admin", "app")], DENIED),
    ],
)
@pytest.mark.parametrize(
    "command",
    [
        SET,
        GET,
        vtp.Scan(0),
        vtp.Wait(0, (vtp.Selector(b"k", is_prefix=False, tag=vtp.Tag(0, 0)),)),
        vtp.CreateRole("more"),
        vtp.ClusterMaintenanceOn(),
    ],
)
async def test_the_next_request_at_another_server_is_refused(serve, engine, changes, code, command):
    async with serve("a") as a:
        await change(a, *NEW_APP)
        async with serve("b") as b:
            app = await b.login("app", APP)
            await change(a, *changes)
            assert (await app.ask(command)).code == code
    assert not engine.entries


async def test_polling_brings_a_new_password_and_ends_the_logins_with_the_old_one(
    serve, monkeypatch
):
    monkeypatch.setattr(lifecycle, "POLL_SECONDS", 0.01)
    async with serve("a") as a, serve("b") as b:
        session = await b.login()
        await change(a, vtp.AlterUserPassword("vaylix", SECOND))
        while await log_in(b, "vaylix", FIRST) == OK:
            await asyncio.sleep(0.01)
        assert await log_in(b, "vaylix", SECOND) == OK
        assert (await session.ask(SET)).code == NO_LOGIN


async def test_only_a_different_password_ends_logins_and_never_that_of_its_sender(serve):
    async with serve("a") as a, serve("b") as b:
        sender, other = await a.login(), await b.login()
        assert await sender.ask(vtp.AlterUserPassword("vaylix", FIRST)) == OK
        assert await other.ask(SET) == OK
        assert await sender.ask_all([vtp.AlterUserPassword("vaylix", SECOND), SET]) == [OK, OK]
        assert (await other.ask(GET)).code == NO_LOGIN
    async with serve("a") as a:
        session = await a.login("vaylix", SECOND)
        # Its configuration follows the change.
        async with serve("b", password=SECOND):
            assert await session.ask(SET) == OK


async def test_a_revoke_is_checked_against_the_grants_that_another_server_has_just_given(serve):
    async with serve("a") as a, serve("b") as b:
        client = await b.login()
        await change(a, vtp.CreateRole("r"), vtp.GrantPermission("read", "a/*", "r"))
        assert (await client.ask(vtp.RevokePermission("read", "*", "r"))).code == "SRV-040"


async def test_cluster_maintenance_stops_the_writes_of_all_servers(serve):
    async with serve("a") as a, serve("b") as b:
        client = await b.login()
        await change(a, vtp.ClusterMaintenanceOn("a copy"))
        assert (await client.ask(SET)).message.endswith("for the cluster: a copy")
        assert await client.ask(GET) == vtp.NotFound()
        for part_of_an_export in (vtp.Scan(0), vtp.Read((b"k",))):
            assert not isinstance(await client.ask(part_of_an_export), vtp.ErrorReply)
        async with serve("c") as c:
            assert (await (await c.login()).ask(vtp.CreateRole("r"))).code == MAINTENANCE
        assert await client.ask_all([vtp.ClusterMaintenanceOff(), SET]) == [OK, OK]


async def test_concurrent_changes_are_all_kept(serve, engine):
    engine.meet = lambda _: asyncio.sleep(0.005)
    async with serve("a") as a, serve("b") as b:
        roles = [vtp.CreateRole(f"r{number}") for number in range(20)]
        await asyncio.gather(change(a, *roles[:10]), change(b, *roles[10:]))
        _, shown = await (await a.login()).ask_all([vtp.Scan(0), vtp.ShowRoles()])
        assert len(shown.pairs) == 21


async def test_a_running_server_without_the_flag_follows_and_ends_default_sessions(serve):
    async with serve("b", share_users=False, password="vaylix") as b:
        client = await b.login()
        async with serve("a"):
            assert (await client.ask(GET)).code == NO_LOGIN
        assert [await log_in(b, "vaylix", each) for each in ("vaylix", FIRST)] == [WRONG, OK]


async def test_without_the_flag_each_server_keeps_its_own_users(serve, engine):
    async with serve("a", share_users=False) as a, serve("b", share_users=False) as b:
        await change(a, *NEW_APP)
        assert [await log_in(each, "app", APP) for each in (a, b)] == [OK, WRONG]
    assert engine.shared_row == SharedRow()


async def test_only_changed_credentials_replace_those_of_the_administrator(serve):
    for name, configured, valid in [
        ("a", "vaylix", "vaylix"),
        ("b", FIRST, FIRST),  # Anything replaces the default.
        ("c", FIRST, FIRST),
        ("b", SECOND, SECOND),  # A rotation.
        ("c", FIRST, SECOND),  # A restart with the old environment.
        ("d", FIRST, SECOND),  # A new server with it.
        ("b", "vaylix", SECOND),
        ("e", "vaylix", SECOND),
    ]:
        async with serve(name, password=configured) as server:
            assert await log_in(server, "vaylix", valid) == OK
            assert ("keeps the password" in server.output.getvalue()) == (configured != valid)


async def test_a_password_altered_before_the_sharing_is_no_rotation(serve, tmp_path, monkeypatch):
    monkeypatch.setattr(lifecycle, "MAINTAIN_SECONDS", 0.01)
    async with serve("b", share_users=False) as b:
        await change(b, vtp.AlterUserPassword("vaylix", SECOND))
        async with serve("a", password=SECOND):
            while not (tmp_path / "b/data/shared-users").exists():
                await asyncio.sleep(0.01)
    async with serve("b") as b:
        assert await log_in(b, "vaylix", SECOND) == OK


async def test_a_server_does_not_join_if_that_would_lock_its_users_out(serve):
    async with serve("old", share_users=False) as old:
        await change(old, *NEW_APP)
    async with serve("empty") as empty:
        with pytest.raises(StartupError, match="own: app; create them"):
            await serve("old").__aenter__()
        await change(empty, *NEW_APP)
        async with serve("old"):
            await change(empty, vtp.DropUser("app"))
    async with serve("old") as old:
        assert await log_in(old, "app", APP) == WRONG


@pytest.mark.parametrize(("name", "flag"), [("a", False), ("new", True)])
async def test_no_login_is_accepted_before_the_row_was_read(serve, engine, monkeypatch, name, flag):
    monkeypatch.setattr(lifecycle, "RETRY_SECONDS", 0.01)
    async with serve("a"):
        engine.read_shared = unreachable
    async with serve(name, share_users=flag) as server:
        assert await log_in(server, "vaylix", FIRST) == "SRV-003"
        del engine.read_shared
        while await log_in(server, "vaylix", FIRST) != OK:
            await asyncio.sleep(0.01)


async def test_a_lost_row_stops_the_service_until_an_operator_decides(serve, engine, tmp_path):
    async with serve("a") as a:
        await change(a, *NEW_APP)
        engine.shared_row = SharedRow()
        assert "finds none" in (await (await a.login()).ask(GET)).message
    with pytest.raises(StartupError, match="finds none"):
        await serve("a").__aenter__()
    with pytest.raises(StartupError, match="copy-users"):
        await serve("a", share_users=False, data_engine=None, data_engine_url=None).__aenter__()
    (tmp_path / "a/data/shared-users").unlink()
    async with serve("a") as a:
        # The last snapshot has the server's own users.
        assert await log_in(a, "app", APP) == WRONG


async def test_a_restored_row_counts_and_a_late_reply_does_not(serve, engine):
    read, has_read, release = engine.read, asyncio.Event(), asyncio.Event()

    async def late_read(keys):
        view = await read(keys)
        has_read.set()
        await release.wait()
        return view

    async with serve("a") as a:
        before, client = engine.shared_row, await a.login()
        engine.read = late_read
        client.send(GET)
        await has_read.wait()
        await change(a, *NEW_APP)
        release.set()
        await client.receive()
        app = await a.login("app", APP)
        engine.shared_row = before
        assert (await app.ask(GET)).code == NO_LOGIN


@pytest.mark.parametrize(
    ("error", "code"), [(EngineUnavailableError, "SRV-003"), (OutcomeUnknownError, "SRV-005")]
)
async def test_a_failed_change_says_whether_it_may_have_been_stored(serve, engine, error, code):
    async def fail(*_):
        raise error

    async with serve("a") as a:
        engine.swap_shared = fail
        assert (await (await a.login()).ask(vtp.CreateRole("r"))).code == code


async def test_a_full_row_can_only_shrink(serve, monkeypatch):
    async with serve("a") as a:
        await change(a, vtp.CreateRole("r"))
        monkeypatch.setattr(shared_users, "ROW_BYTES_MAX", 10)
        assert (await (await a.login()).ask(vtp.CreateRole("s"))).code == "SRV-013"
        await change(a, vtp.DropRole("r"), vtp.ClusterMaintenanceOn("still possible"))


async def test_the_flag_needs_an_engine_that_can_keep_users(serve, tmp_path):
    class Earlier(MemoryEngine):
        pass

    with pytest.raises(SettingsError, match="needs --data-engine"):
        await serve("a", data_engine=None, data_engine_url=None).__aenter__()
    with pytest.raises(SettingsError, match="upgrade its plugin"):
        await serve_in_memory(tmp_path, SHARING, extra_plugins=[Earlier()]).__aenter__()


async def test_a_stateless_server_logs_no_false_warnings_before_the_row_was_read(serve, engine):
    async with serve("a"):
        engine.read_shared = unreachable
    async with serve("b", password="vaylix", storage_backend="memory") as server:
        log = server.output.getvalue()
    assert "logins are refused until" in log
    assert "default credentials" not in log
    assert "data in the data engine" in log
    assert "memory only" not in log


async def test_the_row_is_created_whatever_content_a_store_gives_revision_0(serve, engine):
    engine.shared_row = SharedRow(0, b"{}")
    engine.read_shared = lambda _: asyncio.sleep(0, engine.shared_row)
    async with serve("a"):
        assert engine.shared_row.revision


HIDDEN = SharedRow(missing_grant="GRANT it")


@pytest.mark.parametrize("password", ["vaylix", "own secret 123"])
async def test_own_users_do_not_open_keys_whose_users_are_unreadable(serve, engine, password):
    engine.shared_row, engine.read_shared = HIDDEN, lambda _: asyncio.sleep(0, engine.shared_row)
    with pytest.raises(StartupError, match="may not read; run `GRANT it`"):
        async with serve("a", share_users=False, password=password):
            pass
    engine.shared_row = SharedRow()
    async with serve("a", share_users=False, password=password) as server:
        client = await server.login(password=password)
        engine.shared_row = HIDDEN
        assert "GRANT it" in (await client.ask(GET)).message
        assert await log_in(server, "vaylix", password) == "SRV-003"
