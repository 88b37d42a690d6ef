"""What holds when a standby is cut off or promoted, and when the primary restarts."""

from __future__ import annotations

import asyncio
import os
import signal
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING

import psycopg
import pytest

import vaylix_protocol as vtp
from vaylix_postgres import PostgresStore
from vaylix_server import Settings
from vaylix_server.interfaces import (
    EngineKeys,
    EngineUnavailableError,
    OutcomeUnknownError,
    SharedRow,
)
from vaylix_server.testing import serve_in_memory
from vaylix_storage import make_entry

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from support.postgres import Pair

pytestmark = pytest.mark.long

KEY = b"balance"


class Store(PostgresStore):
    aclose = PostgresStore.close

    async def put(self, value: bytes, key: bytes = KEY, revisions: int = 1) -> int:
        """Return the revision of the write."""
        used = []

        def change(view):
            used.append(view.revisions[-1])
            return {key: make_entry(value, 1, 0, used[-1])}

        keys = EngineKeys(
            [key],
            without_value=(),
            value_bytes_max=9,
            with_revisions=True,
            revision_count=revisions,
        )
        await self.transact(keys, change)
        return used[-1]

    async def get(self) -> bytes:
        return (await self.read([KEY])).entries[KEY].value


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.02)


async def cut_off_after_a_write(pair: Pair, store: Store) -> None:
    pair.make_synchronous()
    await store.put(b"100")
    pair.cut_off()


async def abandon_at_commit(pair: Pair, work: Awaitable[object]) -> None:
    """Cancel a call, as a timeout does, when one more commit waits for the standby."""
    before, call = len(pair.waiting_commits()), asyncio.ensure_future(work)
    await until(lambda: call.done() or len(pair.waiting_commits()) > before)
    assert call.cancel(), f"the call has ended with {call.result()}"
    await asyncio.wait([call])


async def assert_unanswered(work: Awaitable[object]) -> None:
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(work, 1.2)


@pytest.mark.smoke
async def test_no_reply_confirms_a_payment_that_the_standby_lacks(pair: Pair, tmp_path) -> None:
    settings = Settings(
        data_engine="postgres",
        data_engine_url=pair.url,
        disable_auth=True,
        replication_ack_timeout_ms=1000,
    )
    payment = vtp.Atomic((), (vtp.Add(KEY, -30),), vtp.Once(b"done/1", 60_000))
    async with aclosing(Store(pair.url)) as store:
        await cut_off_after_a_write(pair, store)
    pair.reconnect()
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.handshake()

        async def first_success(command):
            while isinstance(reply := await client.ask(command), vtp.ErrorReply):
                await asyncio.sleep(0.05)
            return reply

        async def pay_without_standby():
            await first_success(vtp.Set(KEY, b"100"))
            pair.cut_off()
            return (await client.ask(payment)).code

        # On a busy machine, the payment can time out before its COMMIT. It then changes nothing.
        while (code := await pay_without_standby()) == "SRV-003":
            pair.reconnect()
        assert code == "SRV-005"
        # Past the pause that follows a failure.
        await asyncio.sleep(1.1)
        assert (await client.ask(payment)).code == "SRV-003"
        assert await first_success(vtp.Get(KEY)) == vtp.Value(b"100")
        pair.fail_over()
        for _ in range(2):
            await first_success(payment)
        assert await first_success(vtp.Get(KEY)) == vtp.Value(b"70")


async def test_abandoned_commits_stay_invisible_until_the_standby_has_them(pair: Pair) -> None:
    async with aclosing(Store(pair.url)) as store, aclosing(Store(pair.url)) as successor:
        await cut_off_after_a_write(pair, store)
        for work in (store.put(b"70"), store.swap_shared(0, SharedRow(1, b"users")), store.tend()):
            await abandon_at_commit(pair, work)
        assert len(pair.waiting_commits()) == 3
        assert await successor.get() == b"100"
        assert await successor.read_shared(0) == SharedRow()
        pair.reconnect()
        await until(lambda: not pair.waiting_commits())
        assert await successor.get() == b"70"


def crash_a_backend(pair: Pair) -> None:
    (pid,) = pair.waiting_commits()
    os.kill(pid, signal.SIGKILL)
    while True:
        with suppress(psycopg.OperationalError):
            if not pair.waiting_commits():
                return


@pytest.mark.parametrize(
    "restart",
    [
        lambda pair: pair.restart_primary(),
        lambda pair: pair.restart_primary("fast"),
        crash_a_backend,
    ],
    ids=["crash", "clean", "backend"],
)
async def test_nothing_is_read_after_a_restart_until_the_standby_is_back(
    pair: Pair, restart: Callable[[Pair], None]
) -> None:
    async with aclosing(Store(pair.url)) as store, aclosing(Store(pair.url)) as new:
        await cut_off_after_a_write(pair, store)
        await abandon_at_commit(pair, store.put(b"70"))
        restart(pair)
        assert pair.primary.query("SELECT value FROM vaylix_entries") == [(b"70",)]
        await assert_unanswered(store.get())
        reading = asyncio.create_task(new.get())
        await assert_unanswered(asyncio.shield(reading))
        assert len(pair.waiting_commits()) == 1
        pair.reconnect()
        assert await reading == b"70"
        pair.fail_over()
        assert await store.get() == b"70"


async def test_a_read_only_database_serves_reads_after_a_restart(pair: Pair) -> None:
    async with aclosing(Store(pair.primary.url("postgres"))) as store:
        pair.make_synchronous()
        await store.put(b"100")
        pair.primary.configure("default_transaction_read_only", "on")
        pair.restart_primary()
        assert await store.get() == b"100"
        with pytest.raises(EngineUnavailableError, match="read-only"):
            await store.put(b"70")


async def test_a_commit_that_an_administrator_cancels_has_an_unknown_outcome(pair: Pair) -> None:
    async with aclosing(Store(pair.url)) as store:
        await cut_off_after_a_write(pair, store)
        call = asyncio.create_task(store.put(b"70"))
        await until(pair.waiting_commits)
        pair.primary.execute(f"SELECT pg_cancel_backend({pair.waiting_commits()[0]})")
        with pytest.raises(OutcomeUnknownError, match="synchronous replication"):
            await call


async def test_one_commit_of_each_connection_waits_and_one_more(pair: Pair) -> None:
    stores = [Store(pair.url) for _ in range(3)]
    pair.make_synchronous()
    for store in stores:
        await store.put(b"100")
    pair.cut_off()
    for number, store in enumerate([*stores, stores[0]]):
        await abandon_at_commit(pair, store.put(b"", b"%d" % number))
    for attempt in range(2):
        # New stores stand for servers that are restarted.
        writers = enumerate([*stores, Store(pair.url), Store(pair.url)])
        writes = [store.put(b"", b"%d/%d" % (attempt, number)) for number, store in writers]
        await asyncio.gather(*map(assert_unanswered, writes))
    sessions = (
        "SELECT FROM pg_stat_activity WHERE query LIKE '%vaylix%' AND pid <> pg_backend_pid()"
    )
    await until(lambda: not pair.primary.query(sessions + " AND wait_event <> 'SyncRep'"))
    assert len(pair.waiting_commits()) == 4


@pytest.mark.parametrize("lead", [0, 3_600_000 * 1024], ids=["behind the clock", "ahead of it"])
async def test_the_first_revision_after_an_asynchronous_failover_has_grown(
    pair: Pair, lead: int
) -> None:
    async with aclosing(Store(pair.url)) as store:
        latest = await store.put(b"1")
        pair.primary.execute(f"SELECT setval('vaylix_revisions', {latest + lead})")
        for _ in range(2):
            await store.put(b"kept")
            pair.await_replay()
            pair.cut_off()
            await store.tend()
            lost = await store.put(b"lost", revisions=1000)
            pair.fail_over()
            assert await store.get() == b"kept"
            assert await store.put(b"next") > lost
            pair.rebuild_standby()


async def test_a_write_notices_a_failover_that_a_pooler_hides(pair: Pair) -> None:
    """The relay keeps its client, and opens a new session when the old one has ended."""
    relays = []

    async def relay(client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        async def replies(server: asyncio.StreamReader) -> None:
            while primary is pair.primary and (data := await server.read(65536)):
                if primary is pair.primary:
                    to_client.write(data)

        relays.append(asyncio.current_task())
        startup, primary, sessions = await client.read(65536), None, []
        data = startup
        while data:
            if primary is not pair.primary:
                primary = pair.primary
                server, out = await asyncio.open_unix_connection(primary.home / ".s.PGSQL.5432")
                if sessions:
                    out.write(startup)
                    await server.readuntil(b"Z\0\0\0\5I")
                sessions.append((asyncio.create_task(replies(server)), out))
            out.write(data)
            data = await client.read(65536)
        for task, out in sessions:
            out.close()
            await task
        to_client.close()

    home = pair.primary.home / "pooler"
    home.mkdir()
    url = pair.primary.url("postgres").replace(str(pair.primary.home), str(home))
    async with await asyncio.start_unix_server(relay, home / ".s.PGSQL.5432"):
        async with aclosing(Store(url)) as store:
            await store.put(b"kept")
            pair.await_replay()
            pair.cut_off()
            lost = await store.put(b"lost", revisions=1000)
            pair.fail_over()
            assert await store.put(b"next") > lost
        assert len(relays) == 1
        await relays[0]
