"""The locks and the import of the Python client, on keys that the HTTP port uses."""

import asyncio
import json
import sys
import time
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from support.http_port import ADMIN, LISTEN, PASSWORD, HttpClient, waiting
from vaylix_client import aio
from vaylix_client._commands.watches import wait_call
from vaylix_client.errors import LockTimeoutError, NotALockError
from vaylix_client.internal.locks import find_lock, list_locks
from vaylix_client.tools import find_holder, run
from vaylix_consul import _writes
from vaylix_protocol import UNTIL_FREE, Selector, Tag
from vaylix_server import Settings, compose
from vaylix_server.app.build_info import IS_COMPILED
from vaylix_server.waits import lock_offers

LOCK_FLAGS = 0x2DDCCBC058A50C18


@asynccontextmanager
async def running(directory):
    """Yield a server, a client of its HTTP port, and a Python client."""
    async with compose(Settings(listen=LISTEN, port=0, data_dir=directory / "data")) as server:
        host, port = server.listener_of("consul").address.split(":")
        http = HttpClient(*await asyncio.open_connection(host, port))
        with closing(http.writer):
            async with await aio.connect(f"vaylix://{ADMIN}@{server.address}") as client:
                yield server, http, client


async def imported(server, http, dump, *options, login=ADMIN, code=0):
    """Run an import; return the flags of all keys, and the output."""
    program = Path(sys.executable).with_name("vaylix-client")
    process = await asyncio.create_subprocess_exec(
        *(program, "--url", f"vaylix://{login}@{server.address}", "import", *options, dump),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    assert process.returncode == code
    entries = (await http.ask("GET kv/?recurse")).json
    return {each["Key"]: each["Flags"] for each in entries}, output.decode()


@pytest.mark.parametrize(
    ("flags", "value", "end"),
    [(0, b"", "kv/job?release="), (LOCK_FLAGS, b"me", "session/destroy/")],
)
async def test_the_two_kinds_of_lock_pass_a_key_back_and_forth(tmp_path, flags, value, end):
    async with running(tmp_path) as (server, http, client):
        first, second = [await http.session(LockDelay="50ms") for _ in range(2)]
        assert await http.put(f"kv/job?acquire={first}&flags={flags}", value)
        with pytest.raises(LockTimeoutError, match="HTTP port"):
            async with client.lock("job", wait=0):
                pass

        async def work():
            async with client.lock("job", wait=50):
                return await http.put(f"kv/job?acquire={second}")

        worker = asyncio.create_task(work())
        await waiting(server, 1)
        assert await http.put(end + first)
        assert await worker is False
        assert (await client.read_prefix_page("job")).items == []
        assert await http.put(f"kv/job?acquire={second}")


async def test_a_session_and_the_queue_of_clients_do_not_starve_each_other(tmp_path, monkeypatch):
    limits = {"OFFER_SECONDS": 3600.0, "OPEN_AFTER_SECONDS": 0.0, "OPEN_AFTER_OFFERS": 1}
    for name, value in limits.items():
        monkeypatch.setattr(lock_offers, name, value)
    async with running(tmp_path) as (server, http, client):
        session = await http.session(LockDelay="0s")
        assert await http.put(f"kv/job?acquire={session}")
        first = asyncio.create_task(client.lock("job").acquire())
        await waiting(server, 1)
        async with await aio.connect(f"vaylix://{ADMIN}@{server.address}") as other:
            second = asyncio.create_task(other.lock("job").acquire())
            await waiting(server, 2)
            # A session that loops overtakes no waiter. The next offer is open, and it takes that.
            assert await http.put(f"kv/job?release={session}")
            assert not await http.put(f"kv/job?acquire={session}")
            await (await first).release()
            assert await http.put(f"kv/job?acquire={session}")
            assert await http.put(f"kv/job?release={session}")
            await (await second).release()


@pytest.mark.skipif(IS_COMPILED, reason="methods of compiled classes cannot be replaced")
async def test_a_session_pauses_between_attempts_during_an_offer_to_a_waiter(tmp_path, monkeypatch):
    times, make_fail = [], lock_offers.make_fail

    def timed_failure(*arguments):
        times.append(time.monotonic())
        if len(times) < 4:
            make_fail(*arguments)

    monkeypatch.setattr(lock_offers, "OFFER_SECONDS", 3600.0)
    monkeypatch.setattr(lock_offers, "make_fail", timed_failure)
    monkeypatch.setattr(_writes, "_POLL_SECONDS", 0.2)
    async with running(tmp_path) as (_, http, client):
        assert await client.execute(wait_call([Selector(b"job", Tag(1, UNTIL_FREE))], 50))
        assert await http.put(f"kv/job?acquire={await http.session()}")
    assert times[3] - times[2] > 0.15


async def test_data_of_the_http_port_ends_all_waiters_of_its_key(tmp_path, monkeypatch):
    monkeypatch.setattr(lock_offers, "OFFER_SECONDS_MAX", 3600.0)
    async with running(tmp_path) as (server, http, client):
        session = await http.session(LockDelay="0s")
        assert await http.put(f"kv/job?acquire={session}", b"state")
        async with await aio.connect(f"vaylix://{ADMIN}@{server.address}") as other:
            tasks = [asyncio.create_task(each.lock("job").acquire()) for each in (client, other)]
            await waiting(server, 2)
            assert await http.put(f"kv/job?release={session}", b"state")
            errors = await asyncio.gather(*tasks, return_exceptions=True)
        assert list(map(type, errors)) == [NotALockError] * 2


async def test_a_lock_replaces_no_data_that_a_holder_or_a_later_write_has_left(tmp_path):
    async with running(tmp_path) as (server, http, client):
        session = await http.session(LockDelay="0s")
        for key in "abc":
            for verb in ("acquire", "release"):
                assert await http.put(f"kv/{key}?{verb}={session}&flags={LOCK_FLAGS}", b"data")
        await http.put("kv/a?flags=1", b"data")
        await client.set("b", "data")
        for path in ("released?acquire", "released?release", "ended?acquire"):
            assert await http.put(f"kv/{path}={session}", b"data")
        assert await http.put(f"kv/flagged?acquire={session}&flags=7")
        assert await http.put(f"session/destroy/{session}")
        await client.create_user("ann", PASSWORD)
        await client.create_role("app")
        await client.grant_role("app", "ann")
        for permission in ("read", "write"):
            await client.grant_permission(permission, "app", pattern="c")
        async with await aio.connect(f"vaylix://ann:{PASSWORD}@{server.address}") as ann:
            users = dict.fromkeys(("a", "b", "released", "ended", "flagged"), client) | {"c": ann}
            before = (await http.ask("GET kv/?recurse")).json
            for key, user in users.items():
                with pytest.raises(NotALockError):
                    async with user.lock(key):
                        pass
            assert (await http.ask("GET kv/?recurse")).json == before


@pytest.mark.medium
async def test_an_import_from_consul_brings_flags_and_keeps_holders(tmp_path):
    async with running(tmp_path) as (server, http, _):
        wanted = {f"new/{n}": 2**64 - 1 - n for n in range(150)}
        wanted |= {"held": LOCK_FLAGS, "other flags": 1, "other value": 2, "plain": 0}
        dump = tmp_path / "consul.json"
        dump.write_text(
            json.dumps([{"key": k, "flags": f, "value": "dg=="} for k, f in wanted.items()])
        )
        session = await http.session(TTL="1h")
        await http.put(f"kv/held?acquire={session}", b"v")
        await http.put("kv/other%20flags?flags=9", b"v")
        await http.put("kv/other%20value", b"w")
        flags, output = await imported(server, http, dump, "--on-conflict=skip")
        assert flags == wanted | {"other flags": 9, "other value": 0}
        assert "Imported 151 keys" in output
        assert "got their flags: 151" in output
        assert "keep their other flags: 1" in output
        dump.with_name("one.json").write_text('[{"key":"other flags","flags":1,"value":"dg=="}]')
        dry = await imported(server, http, dump.with_name("one.json"), "--dry-run", code=1)
        assert (dry[0], "keep their other flags: 1" in dry[1]) == (flags, True)
        assert (await imported(server, http, dump, "--dry-run", "--on-conflict=replace"))[
            0
        ] == flags
        assert (await imported(server, http, dump, "--on-conflict=replace"))[0] == wanted
        assert (await http.entry("held"))["Session"] == session


@pytest.mark.medium
async def test_flags_that_the_server_refuses_fail_an_import_after_it_has_copied_the_rest(tmp_path):
    async with running(tmp_path) as (server, http, client):
        await client.create_user("ann", PASSWORD)
        await client.create_role("app")
        await client.grant_role("app", "ann")
        for permission in ("read", "write"):
            for pattern in ("exact", "app/*"):
                await client.grant_permission(permission, "app", pattern=pattern)
        wanted = {"exact": 0, "app/".ljust(1024, "k"): 0, "app/k": 7}
        dump = tmp_path / "consul.json"
        dump.write_text(json.dumps([{"key": key, "flags": 7, "value": "dg=="} for key in wanted]))
        flags, output = await imported(server, http, dump, login=f"ann:{PASSWORD}", code=1)
        assert flags == wanted
        assert "needs read and write on KEY*: 1" in output
        assert "exceeds --max-key-bytes or the memory limit: 1" in output


async def test_the_holder_of_a_lock_is_its_session_and_then_the_lock_delay(tmp_path):
    async with running(tmp_path) as (_, http, client):
        session = await http.session(Name="backup", Node="db-2", TTL="100s", LockDelay="60s")
        assert await http.put(f"kv/job?acquire={session}", b"")
        holder = await run(find_holder(await client.read("job")), client.execute)
        assert (holder.session, holder.session_name, holder.host) == (session, "backup", "db-2")
        assert 150 < holder.ttl <= 200
        with pytest.raises(LockTimeoutError, match=session):
            await client.lock("job", wait=0).acquire()
        assert await http.put(f"session/destroy/{session}", b"")
        assert (await run(find_holder(await client.read("job")), client.execute)).is_lock_delay


async def test_a_released_lock_is_free_although_its_key_stays(tmp_path):
    async with running(tmp_path) as (_, http, client):
        session = await http.session(Name="backup")
        for request in ("held?acquire", "free?acquire", "free?release"):
            assert await http.put(f"kv/jobs/{request}={session}", b"")
        assert await run(find_lock("jobs/free"), client.execute) is None
        for prefix in ("", "jobs/"):
            (lock,) = (await run(list_locks(prefix), client.execute)).locks
            assert (lock.name, lock.holder.session_name) == ("jobs/held", "backup")
