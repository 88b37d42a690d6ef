"""With shared users the database has all state: servers can be replaced, and a dump is complete."""

import asyncio
import time
from dataclasses import replace

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.engine_faults import PASSWORD, replace_servers
from support.logins import Issuer
from vaylix_server import Settings
from vaylix_server.cli.command import root_command
from vaylix_server.testing import serve_in_memory
from vaylix_server.write.engine import lifecycle

SET, READ = vtp.Set(b"app/k", b"1"), vtp.Read((b"app/k",))
LISTINGS = [vtp.ShowUsers(), vtp.ShowRoles()]
NEW_APP = [
    vtp.CreateUser("app", PASSWORD),
    vtp.CreateRole("writer"),
    vtp.GrantPermission("write", "app/*", "writer"),
    vtp.GrantRole("writer", "app"),
]


@pytest.fixture
def sharing(postgres, monkeypatch):
    monkeypatch.setattr(lifecycle, "PROPAGATION_SECONDS", 0)
    url = postgres.new_database()
    return Settings(data_engine="postgres", data_engine_url=url, share_users=True)


async def change(client, *commands):
    assert await client.ask_all(commands) == [vtp.Ok()] * len(commands)


@pytest.mark.long
@pytest.mark.smoke
def test_nothing_is_lost_while_servers_are_replaced_by_empty_ones(postgres, tmp_path):
    replace_servers([postgres.new_database()] * 3, tmp_path, seed=1)


@pytest.mark.medium
async def test_each_kind_of_query_notices_a_revocation_without_polling(
    sharing, tmp_path, monkeypatch
):
    monkeypatch.setattr(lifecycle, "POLL_SECONDS", 3600)
    selectors = [vtp.Selector(b"k", is_prefix=each, tag=vtp.Tag(0, 0)) for each in (False, True)]
    waits = [vtp.Wait(0, (selector,)) for selector in selectors]
    async with serve_in_memory(tmp_path / "a", sharing) as a:
        admin = await a.login()
        await change(admin, vtp.CreateUser("app", PASSWORD))
        async with serve_in_memory(tmp_path / "b", sharing) as b:
            app, other = await b.login("app", PASSWORD), await b.login()
            for command in (SET, READ, vtp.Scan(0), vtp.ReadPrefix(b"app/"), *waits):
                await change(other, vtp.GrantRole("admin", "app"))
                assert not isinstance(await app.ask(command), vtp.ErrorReply)
                await change(admin, vtp.RevokeRole("admin", "app"))
                assert (await app.ask(command)).code == vtp.ErrorCode.PERMISSION_DENIED.code


@pytest.mark.medium
async def test_a_dump_restores_keys_and_users_and_tokens_grow(postgres, sharing, tmp_path):
    async with serve_in_memory(tmp_path / "lost", replace(sharing, password=PASSWORD)) as server:
        admin = await server.login()
        await change(admin, *NEW_APP, SET)
        read, *listings = await admin.ask_all([READ, *LISTINGS])
        url = await asyncio.to_thread(postgres.restored_copy, sharing.data_engine_url)
        *_, latest = await admin.ask_all([SET, SET, READ])
    # The sequence follows the clock only when it lags by more than a second.
    await asyncio.sleep(latest.items[0].revision / 1_024_000 + 1.1 - time.time())
    restored = replace(sharing, data_engine_url=url, share_users=False)
    async with serve_in_memory(tmp_path / "empty", restored) as server:
        admin = await server.login(password=PASSWORD)
        assert await admin.ask_all(LISTINGS) == listings
        assert (await admin.ask(READ)).items == read.items
        await change(await server.login("app", PASSWORD), SET)
        assert (await admin.ask(READ)).items[0].revision > latest.items[0].revision


@pytest.mark.medium
async def test_users_without_passwords_are_shared_and_restored(postgres, sharing, tmp_path):
    issuer, url = Issuer(tmp_path), sharing.data_engine_url
    web, pod = issuer.context("web"), ("pod", issuer.token())

    def serve(name, url):
        engine = {"data_engine": "postgres", "data_engine_url": url, "share_users": True}
        return issuer.serve(name, creates_users=name == "a", listen="resp=127.0.0.1:0", **engine)

    async with serve("a", url) as a, serve("b", url) as b:
        assert await b.writable(web) == await b.writable(login=pod) == ["vtp2", "resp"]
        copy = await asyncio.to_thread(postgres.restored_copy, url)
        await a.change(vtp.DropUser("web"), vtp.DropUser("pod"))
        assert await b.writable(web) == await b.writable(login=pod) == []
    async with serve("c", copy) as c:
        assert await c.writable(web) == await c.writable(login=pod) == ["vtp2", "resp"]


@pytest.mark.medium
async def test_a_role_with_grants_on_the_older_tables_only_still_serves(
    postgres, sharing, tmp_path
):
    url, settings = sharing.data_engine_url, replace(sharing, share_users=False)
    async with serve_in_memory(tmp_path, settings):
        grant = "GRANT ALL ON vaylix_entries, vaylix_care, vaylix_revisions TO narrow"
        postgres.execute("CREATE ROLE narrow LOGIN", grant, url=url)
    narrow = replace(settings, data_engine_url=url.replace("user=vaylix", "user=narrow"))
    async with serve_in_memory(tmp_path, narrow) as server:
        await change(await server.login(), SET, *NEW_APP)


@pytest.mark.medium
@pytest.mark.parametrize("last", [vtp.DropUser("vaylix"), vtp.RevokeRole("admin", "vaylix")])
async def test_copy_users_gives_a_stopped_server_exactly_the_shared_ones(sharing, tmp_path, last):
    async def copy_users():
        flags = ["--data-engine=postgres", f"--data-engine-url={sharing.data_engine_url}"]
        words = [f"--data-dir={tmp_path}/data", *flags, "engine", "copy-users"]
        return await asyncio.to_thread(CliRunner().invoke, root_command(), words)

    async with serve_in_memory(tmp_path) as server:
        own = vtp.CreateUser("old", PASSWORD), vtp.CreateRole("old"), vtp.ClusterMaintenanceOn()
        await change(await server.login(), *own)
    assert "shares no users" in (await copy_users()).output
    async with serve_in_memory(tmp_path, sharing) as server:
        await change(
            await server.login(),
            *(vtp.ClusterMaintenanceOff(), vtp.DropUser("old"), vtp.DropRole("old"), *NEW_APP),
            *(vtp.RevokePermission("clear", "*", "admin"), vtp.GrantRole("admin", "app"), last),
        )
        shared = await (await server.login("app", PASSWORD)).ask_all(LISTINGS)
        assert "has this data directory open" in (await copy_users()).output
    copied = await copy_users()
    assert (copied.exit_code, "the result reaches up to 20" in copied.stderr) == (0, True)
    (tmp_path / "data/data-engine").unlink()
    async with serve_in_memory(tmp_path) as server:
        assert await (await server.login("app", PASSWORD)).ask_all(LISTINGS) == shared


@pytest.mark.medium
@pytest.mark.parametrize("admin", ["vaylix", "root"])
async def test_a_server_that_leaves_the_engine_keeps_an_altered_password(sharing, tmp_path, admin):
    first = replace(sharing, user=admin, password="leaked")
    async with serve_in_memory(tmp_path / "first", first) as server:
        await change(await server.login(admin, "leaked"), vtp.AlterUserPassword(admin, PASSWORD))
    async with serve_in_memory(tmp_path, replace(sharing, password="leaked")) as server:
        await server.login(admin, PASSWORD)
    flags = ["--data-engine=postgres", f"--data-engine-url={sharing.data_engine_url}"]
    words = [f"--data-dir={tmp_path}/data", *flags, "engine", "copy-users"]
    assert (await asyncio.to_thread(CliRunner().invoke, root_command(), words)).exit_code == 0
    (tmp_path / "data/data-engine").unlink()
    async with serve_in_memory(tmp_path, Settings(password="leaked")) as server:
        await server.login(admin, PASSWORD)
        assert (await (await server.handshake()).ask(vtp.Auth("vaylix", "leaked"))) != vtp.Ok()
