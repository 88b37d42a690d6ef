"""Users, roles and grants over the wire: what each command answers, and when it takes effect."""

from __future__ import annotations

import asyncio
import threading

import pytest

import vaylix_protocol as vtp
from vaylix_protocol import ErrorReply, Ok
from vaylix_server.settings import Settings
from vaylix_server.testing import MemoryEngine, serve_in_memory

PASSWORD = "correct horse 1"


async def shown(client, command):
    reply = await client.ask(command)
    assert isinstance(reply, vtp.Entries), reply
    return {key.decode(): value.decode() for key, value in reply.pairs}


async def prepare(client, *grants, name="ann"):
    """Make a user with the role app, which holds the grants."""
    assert await client.ask(vtp.CreateUser(name, PASSWORD)) == Ok()
    assert await client.ask(vtp.CreateRole("app")) == Ok()
    for permission, pattern in grants:
        assert await client.ask(vtp.GrantPermission(permission, pattern, "app")) == Ok()
    assert await client.ask(vtp.GrantRole("app", name)) == Ok()


async def log_in(server, username="ann", password=PASSWORD):
    client = await server.handshake()
    assert await client.ask(vtp.Auth(username, password)) == Ok()
    return client


def code(reply):
    return reply.code if isinstance(reply, ErrorReply) else reply


REFUSALS = [
    (vtp.CreateUser("bob", "short 1"), "SRV-032"),
    (vtp.CreateUser("bob", "no digit in here"), "SRV-032"),
    (vtp.CreateUser("bob", "123456789012"), "SRV-032"),
    (vtp.CreateUser("ann", PASSWORD), "SRV-019"),
    (vtp.AlterUserPassword("ann", "short 1"), "SRV-032"),
    (vtp.AlterUserPassword("bob", PASSWORD), "SRV-020"),
    (vtp.DropUser("bob"), "SRV-020"),
    (vtp.DropUser("vaylix"), "SRV-024"),
    (vtp.CreateRole("app"), "SRV-021"),
    (vtp.DropRole("admin"), "SRV-023"),
    (vtp.DropRole("none"), "SRV-022"),
    (vtp.GrantRole("none", "bob"), "SRV-022"),
    (vtp.GrantRole("app", "bob"), "SRV-020"),
    (vtp.RevokeRole("admin", "vaylix"), "SRV-024"),
    (vtp.RevokeRole("app", "bob"), "SRV-020"),
    (vtp.RevokeRole("none", "ann"), "SRV-040"),
    (vtp.RevokeRole("admin", "ann"), Ok()),
    (vtp.GrantPermission("fly", "*", "app"), "SRV-018"),
    (vtp.GrantPermission("read", "*", "none"), "SRV-022"),
    (vtp.GrantPermission("backup", "app:*", "app"), "SRV-040"),
    (vtp.GrantPermission("clear", "app:*", "app"), "SRV-040"),
    (vtp.GrantPermission("READ", "app:*", "app"), Ok()),
    (vtp.RevokePermission("fly", "*", "app"), "SRV-018"),
    (vtp.RevokePermission("admin", "*", "admin"), "SRV-023"),
    (vtp.RevokePermission("read", "*", "none"), "SRV-022"),
    (vtp.RevokePermission("read", "never:*", "app"), Ok()),
    (vtp.ShowGrantsForUser("bob"), "SRV-020"),
    (vtp.ShowGrantsForRole("none"), "SRV-022"),
]


async def test_each_command_refuses_what_it_must_and_changes_nothing(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        admin = await server.login()
        await prepare(admin, ("read", "app:*"))
        before = [await shown(admin, show) for show in (vtp.ShowUsers(), vtp.ShowRoles())]
        for command, expected in REFUSALS:
            assert code(await admin.ask(command)) == expected, command
        assert before == [await shown(admin, show) for show in (vtp.ShowUsers(), vtp.ShowRoles())]


@pytest.mark.parametrize(
    ("held", "revoked", "stays"),
    [
        ("write shop/*", "write *", True),
        ("write shop/*", "write shop/prices/*", True),
        ("write shop/*", "write shop/tea", True),
        ("write shop/tea", "write */tea", True),
        ("write shop/*", "write */tea", True),
        ("admin *", "write shop/*", True),
        ("monitor *", "metrics *", True),
        ("backup *", "backup shop/*", True),
        ("clear @db1/*", "clear *", True),
        ("write shop/*", "read shop/*", False),
        ("write shop/*", "write shop", False),
        ("write shop/*", "write shed/*", False),
        ("write */tea", "write */pot", False),
        ("metrics *", "monitor *", False),
    ],
)
async def test_a_revoke_that_removes_nothing_fails_if_the_right_stays(
    tmp_path, held, revoked, stays
):
    async with serve_in_memory(tmp_path) as server:
        admin = await server.login()
        await prepare(admin, held.split())
        reply = await admin.ask(vtp.RevokePermission(*revoked.split(), "app"))
        assert code(reply) == ("SRV-040" if stays else Ok())
        assert not stays or f"keeps {held.replace(' ', ' on ')};" in reply.message
        # The remedy works, and so does its repeat.
        for grant in (held, held, revoked):
            assert await admin.ask(vtp.RevokePermission(*grant.split(), "app")) == Ok()
        assert await shown(admin, vtp.ShowGrantsForRole("app")) == {}


async def test_changes_reach_open_sessions_at_once(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        admin = await server.login()
        await prepare(admin, ("write", "app:*"))
        ann = await log_in(server)
        assert await ann.ask(vtp.Set(b"app:1", b"v")) == Ok()
        assert code(await ann.ask(vtp.Set(b"other", b"v"))) == "SRV-017"
        assert code(await ann.ask(vtp.Get(b"app:1"))) == "SRV-017"
        assert await admin.ask(vtp.GrantPermission("read", "*", "app")) == Ok()
        assert await ann.ask(vtp.Get(b"app:1")) == vtp.Value(b"v")
        assert await admin.ask(vtp.DropRole("app")) == Ok()
        assert code(await ann.ask(vtp.Get(b"app:1"))) == "SRV-017"
        assert await admin.ask(vtp.DropUser("ann")) == Ok()
        assert code(await ann.ask(vtp.Get(b"app:1"))) == "SRV-007"


async def test_a_transaction_is_authorized_by_the_rights_of_its_end(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        admin = await server.login()
        await prepare(admin, ("write", "*"), ("read", "*"))
        ann = await log_in(server)
        for command in (vtp.Multi(), vtp.Set(b"k", b"v"), vtp.Get(b"k")):
            assert not isinstance(await ann.ask(command), ErrorReply)
        assert await admin.ask(vtp.RevokePermission("write", "*", "app")) == Ok()
        assert code(await ann.ask(vtp.Exec())) == "SRV-017"
        assert await admin.ask(vtp.Exists(b"k")) == vtp.Bool(False)


@pytest.mark.parametrize(
    ("name", "change", "expected"),
    [
        row
        for name in ("ann", "")
        for row in (
            (name, vtp.RevokeRole("app", name), "SRV-017"),
            (name, vtp.DropUser(name), "SRV-007"),
            (name, vtp.AlterUserPassword(name, "another password 2"), Ok()),
        )
    ],
)
async def test_writes_behind_a_change_are_authorized_by_it(tmp_path, name, change, expected):
    """They were admitted before it was applied, and the log says the same to a restart."""
    async with serve_in_memory(tmp_path) as server:
        admin, other = await server.login(), await server.login()
        await prepare(admin, ("write", "*"), ("role_admin", "*"), name=name)
        ann = await log_in(server, name)
        path, proceed = server.server.services.write_path, threading.Event()
        held = path.between_batches(proceed.wait)
        admin.send(change)
        while path._gatherer.command_count < 1:
            await asyncio.sleep(0)
        ann.send(vtp.Set(b"ann", b"v"))
        ann.send(vtp.CreateRole("hers"))
        other.send(vtp.Set(b"other", b"v"))
        while path._gatherer.command_count < 4:
            await asyncio.sleep(0)
        proceed.set()
        await held
        assert await admin.receive() == Ok()
        assert [code(await ann.receive()) for _ in range(2)] == [expected] * 2
        assert await other.receive() == Ok()
        # Without a snapshot, the next start replays the log.
        before = await shown(admin, vtp.ShowUsers())
        path.failed(OSError("as if the power had gone"))
    async with serve_in_memory(tmp_path) as server:
        admin = await server.login()
        assert await admin.ask(vtp.Exists(b"ann")) == vtp.Bool(expected == Ok())
        assert await admin.ask(vtp.Exists(b"other")) == vtp.Bool(True)
        assert ("hers" in await shown(admin, vtp.ShowRoles())) is (expected == Ok())
        assert await shown(admin, vtp.ShowUsers()) == before


async def test_users_outlive_a_restart_and_a_snapshot(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        admin = await server.login()
        await prepare(admin, ("read", "app:*"))
        assert await admin.ask(vtp.Save()) == Ok()
    async with serve_in_memory(tmp_path) as server:
        ann = await log_in(server)
        assert (await shown(ann, vtp.ShowGrants()))["user.ann.roles"] == "app"


@pytest.mark.medium
async def test_a_container_with_other_credentials_rotates_the_administrator(tmp_path):
    async with serve_in_memory(tmp_path, Settings(user="root", password="first")) as server:
        assert await (await log_in(server, "root", "first")).ask(vtp.Ping())
    async with serve_in_memory(tmp_path, Settings(user="root", password="second")) as server:
        assert code(await (await server.handshake()).ask(vtp.Auth("root", "first"))) == "SRV-008"
        admin = await log_in(server, "root", "second")
        await prepare(admin)
    async with serve_in_memory(tmp_path, Settings(user="boss", password="third")) as server:
        admin = await log_in(server, "boss", "third")
        assert set(await shown(admin, vtp.ShowUsers())) == {"ann", "boss"}


KEYS = (b"page:/a?id=1", b"page:/a/id=2", b"t:7:public:x", b"t:7:public:*", b"session:*", b"s")


@pytest.mark.parametrize(
    ("pattern", "readable"),
    [
        ("page:/a?*", {b"page:/a?id=1"}),
        ("t:*:public:*", {b"t:7:public:*"}),
        ("**", {b"t:7:public:*", b"session:*"}),
        ("?", set()),
    ],
)
async def test_scan_lists_only_keys_that_get_would_return(tmp_path, pattern, readable):
    scan = vtp.Scan(0, pattern, 100)
    async with serve_in_memory(tmp_path) as server:
        admin = await server.login()
        await admin.ask_all([vtp.Set(key, b"v") for key in KEYS])
        await prepare(admin, ("read", pattern), ("write", "w"))
        ann = await log_in(server)
        assert {key for key in KEYS if await ann.ask(vtp.Get(key)) == vtp.Value(b"v")} == readable
        pages = [await ann.ask(scan), (await ann.ask_all([vtp.Set(b"w", b"v"), scan]))[1]]
        for queued in ([scan], [vtp.Set(b"w", b"v"), scan]):
            for command in (vtp.Multi(), *queued):
                await ann.ask(command)
            pages.append((await ann.ask(vtp.Exec())).results[-1])
        assert [set(page.keys) for page in pages] == [readable] * 4
        assert set((await admin.ask(scan)).keys) > readable


async def test_scan_of_a_data_engine_lists_only_keys_that_get_would_return(tmp_path):
    settings = Settings(data_engine="in-memory", data_engine_url="anywhere")
    async with serve_in_memory(tmp_path, settings, extra_plugins=[MemoryEngine()]) as server:
        admin = await server.login()
        await admin.ask_all([vtp.Set(key, b"v") for key in KEYS])
        await prepare(admin, ("read", "page:/a?*"))
        page = await (await log_in(server)).ask(vtp.Scan(0, "page:/a?*", 100))
    assert page.keys == (b"page:/a?id=1",)
