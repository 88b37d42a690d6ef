"""Sessions and their locks."""

import asyncio

import pytest

import vaylix_protocol as vtp
from support.http_port import (
    operation,
    serve_http,
)
from vaylix_consul._store import Store


async def test_one_of_many_sessions_gets_a_lock_and_only_it_can_release(tmp_path):
    async with serve_http(tmp_path) as server:
        clients = [server.connect() for _ in range(8)]
        sessions = {await each.session(): each for each in clients}
        won = await asyncio.gather(
            *(each.put(f"kv/k?acquire={name}") for name, each in sessions.items())
        )
        assert sum(won) == 1
        assert [await server.client.put(f"kv/k?release={name}") for name in sessions] == won


async def test_a_plain_put_keeps_the_session_and_resets_the_lock_index(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        session = await client.session(TTL="1h", Behavior="delete")
        for verb in ("acquire", "acquire", "release", "acquire"):
            assert await client.put(f"kv/k?{verb}={session}")
        assert (await client.entry("k"))["LockIndex"] == 2
        expiries = await server.expiries()
        await client.put("kv/k", b"new")
        entry = await client.entry("k")
        assert (entry["LockIndex"], entry["Session"]) == (0, session)
        assert await server.expiries() == expiries


@pytest.mark.parametrize("behavior", ["release", "delete"])
@pytest.mark.parametrize("end", ["expiry", "destroy"])
async def test_a_session_lasts_twice_its_ttl_and_its_lock_delay_follows(tmp_path, behavior, end):
    async with serve_http(tmp_path) as server:
        client = server.client
        session = await client.session(TTL="1000s", Behavior=behavior, LockDelay="1m")
        other = await client.session()
        await client.put(f"kv/k?acquire={session}")
        held = await client.entry("k")
        for _ in range(2):
            await server.age(1_900_000)
            assert await client.put(f"session/renew/{session}")
            assert await client.entry("k") == held
        await (
            server.age(2_000_000) if end == "expiry" else client.put(f"session/destroy/{session}")
        )
        entry = await client.entry("k")
        if behavior == "delete":
            assert entry is None
        else:
            assert "Session" not in entry
            assert entry["ModifyIndex"] > held["ModifyIndex"]
        assert (await client.ask(f"PUT session/renew/{session}")).status == 404
        await client.ask("DELETE kv/?recurse")
        assert not await client.put(f"kv/k?acquire={other}")
        await server.age(60_000)
        assert await client.put(f"kv/k?acquire={other}")


@pytest.mark.parametrize("order", [1, -1])
async def test_a_lock_ends_with_its_session_when_acquire_and_renewal_overlap(
    tmp_path, monkeypatch, order
):
    async with serve_http(tmp_path) as server:
        session = await server.client.session(TTL="1h", LockDelay="0s")
        for verb in ("acquire", "release"):
            await server.client.put(f"kv/k?{verb}={session}")
        await server.age(1000)
        outer, inner = [f"kv/k?acquire={session}", f"session/renew/{session}"][::order]

        async def overtaken(store, atomic):
            monkeypatch.undo()
            assert await asyncio.create_task(server.connect().put(inner))
            return await store.commit(atomic)

        monkeypatch.setattr(Store, "commit", overtaken)
        assert await server.client.put(outer)
        expiries = await server.expiries()
        assert expiries["k␛lock"] == expiries[f"@consul/sessions/{session}"]


async def test_a_session_holds_250_keys_and_released_ones_do_not_count(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        session = await client.session(TTL="1h", Behavior="delete")
        for half in "ab":
            locks = [operation("lock", f"{half}{n}", Session=session) for n in range(125)]
            assert (await client.ask("PUT txn", locks)).status == 200
        assert (await client.ask(f"PUT kv/more?acquire={session}")).status == 413
        assert await client.put(f"kv/a0?release={session}")
        assert await client.put(f"kv/more?acquire={session}")
        assert await client.put(f"session/renew/{session}")
        assert await client.put(f"session/destroy/{session}")
        assert (await client.ask("GET kv/?keys")).json == ["a0"]


async def test_errors_have_the_status_and_words_that_patroni_expects(tmp_path):
    async with serve_http(tmp_path) as server:
        reply = await server.client.ask("PUT kv/k?acquire=00000000-0000-0000-0000-000000000000")
        assert (reply.status, reply.body[:15]) == (500, b"invalid session")
        reply = await server.client.ask("PUT session/create", {"ttl": "9.5s"})
        assert (reply.status, reply.body[:19]) == (500, b"Invalid Session TTL")


async def test_fields_count_in_any_case_and_durations_as_text_or_numbers(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        for delay in ("2s", "0m1.5s500ms", 2, 2 * 10**9):
            session = await client.session(lockDELAY=delay, node=str(delay), Checks=["serfHealth"])
            (shown,) = (await client.ask(f"GET session/info/{session}")).json
            assert shown["LockDelay"] == 2 * 10**9
            assert (await client.ask(f"GET session/node/{delay}")).json == [shown]
        assert len((await client.ask("GET session/list")).json) == 4


async def test_renewals_releases_and_deletes_work_at_the_memory_limit(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        session = await client.session(TTL="1h")
        for key in "abc":
            await client.put(f"kv/{key}?acquire={session}", b"v")
        server.services.memory.is_full = True
        assert await client.put(f"kv/a?acquire={session}", b"v")
        for path in ("kv/new", f"kv/new?acquire={session}", f"kv/a?release={session}"):
            assert b"memory limit" in (await client.ask(f"PUT {path}", b"other")).body
        assert await client.put(f"session/renew/{session}")
        assert await client.put(f"kv/a?release={session}")
        assert "Session" not in await client.entry("a")
        assert (await client.ask("DELETE kv/b")).json
        assert await client.put(f"session/destroy/{session}")
        assert "Session" not in await client.entry("c")
        assert (await client.ask("DELETE kv/?recurse")).json


async def test_a_lock_that_is_acquired_between_the_steps_of_a_recursive_delete_stays(
    tmp_path, monkeypatch
):
    async with serve_http(tmp_path) as server:
        client, session = server.client, await server.client.session()
        await server.fill("job/", 2001)
        for key in ("job", "job/"):
            await client.put(f"kv/{key}?acquire={session}")

        async def followed(store, atomic):
            monkeypatch.undo()
            await store.commit(atomic)
            assert await asyncio.create_task(server.connect().put(f"kv/job?acquire={session}"))

        monkeypatch.setattr(Store, "commit", followed)
        assert (await client.ask("DELETE kv/job?recurse")).json
        assert (await client.entry("job"))["Session"] == session
        assert list(await server.expiries())[1:] == ["job", "job␛lock", "job␛meta"]


async def test_a_repeated_acquire_removes_the_expiry_that_another_port_has_set(tmp_path):
    async with serve_http(tmp_path) as server:
        acquire = f"kv/k?acquire={await server.client.session()}"
        await server.client.put(acquire)
        await server.admin.ask(vtp.Expire(b"k", 1000))
        assert await server.client.put(acquire)
        assert (await server.expiries())["k"] == 0
