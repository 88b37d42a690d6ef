"""Conformance checks for authors of data engines.

    @pytest.mark.parametrize("check", ENGINE_CHECKS)
    def test_my_engine(check: EngineCheck) -> None:
        asyncio.run(check(EngineUnderTest(engine=MY_ENGINE, url=empty_database_url())))

Each check needs an empty database, and raises AssertionError naming the violated rule. Those of
an optional part pass for a store that does not declare it.
"""

from __future__ import annotations

import asyncio
import random
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import vaylix_protocol as vtp
from vaylix_protocol import hashes
from vaylix_replication.testing.simulation.linearizability import Interval, is_linearizable
from vaylix_server.hookspecs import hookimpl
from vaylix_server.interfaces import EngineKeys, SharedRow, ValuesTooLargeError
from vaylix_server.settings import Settings
from vaylix_server.testing import _engine_prefixes as prefixes
from vaylix_server.testing import _engine_revisions as revisions
from vaylix_server.testing import _engine_sealing as sealing
from vaylix_server.testing import _engine_whole as whole
from vaylix_server.testing._memory import serve_in_memory
from vaylix_server.write.engine.path import declares
from vaylix_storage import Entry, Excerpt, Keyspace, keys_of, position_of
from vaylix_storage.testing import random_command

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping, Sequence

    from vaylix_server.interfaces import (
        DataEngine,
        EngineStore,
        EngineView,
        PrefixStore,
        RosterStore,
        SharingStore,
        WholeStore,
    )
    from vaylix_server.testing._memory import WireClient


_NAME: Final = "under-test"
_SEED: Final = 21
_RANDOM_BATCHES: Final = 150
_CLIENTS: Final = 6
_REQUESTS: Final = 40
_ROUNDS: Final = 40
_REPORT_AGE_MS_MAX: Final = 60_000
_KEYS: Final = (b"a", b"b", b"c")


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineUnderTest:
    """The data engine to check, and the URL of an empty database in which it can keep keys.

    Some checks act as two servers on one database. If the database has several nodes, set
    `second_url` to another node than `url`. The second server connects there, so that the checks
    can detect a node that returns outdated data.
    """

    engine: DataEngine
    url: str
    second_url: str | None = None

    @hookimpl
    def vaylix_data_engines(self) -> list[DataEngine]:
        """Register the engine under a name that only the checks use.

        The engine's plugin may be installed too, and a server refuses two engines of one name.
        """
        return [replace(self.engine, name=_NAME)]


EngineCheck = Callable[[EngineUnderTest], Awaitable[None]]


async def check_answers_as_the_memory_does(tested: EngineUnderTest) -> None:
    """Compare random commands with the keyspace in memory, and what is left of them."""
    rng = random.Random(_SEED)  # noqa: S311 - seeded test data
    keys = [b"k%d" % number for number in range(10)]
    memory, excerpt = Keyspace(), Excerpt()
    async with _one_store(tested) as store:
        for _ in range(_RANDOM_BATCHES):
            commands = [random_command(rng, keys) for _ in range(rng.randrange(1, 8))]
            named = list({key for command in commands for key in keys_of(command)})
            observed: list[object] = []

            def change(view: EngineView) -> Mapping[bytes, Entry | None]:
                results, changes = excerpt.apply(commands, view.entries, view.now_ms)  # noqa: B023
                observed[:] = [view.now_ms, results]  # noqa: B023
                return changes

            if named:
                await store.transact(named, change)
                now_ms, results = observed
                assert isinstance(now_ms, int)
                wanted = memory.apply(commands, now_ms, want_results=True)
                assert results == wanted, f"{commands} have other results than in memory"
        view = await store.read(keys)
        held = {key: memory.table.find(key, view.now_ms) for key in keys}
        alive = {
            key: entry
            for key, entry in view.entries.items()
            if not 0 < entry.expires_at_ms <= view.now_ms
        }
        assert alive == {key: entry for key, entry in held.items() if entry is not None}


async def check_keeps_odd_entries(tested: EngineUnderTest) -> None:
    """Keep the largest numbers, the longest key, and values of any bytes and size."""
    largest = 2**64 - 1
    entries = {
        b"numbers": Entry(b"", largest, largest),
        b"k" * tested.engine.key_bytes_max: Entry(bytes(range(256)) * 4096, 1, 0),
        "\N{SNOWMAN}'\"\\%s$1".encode(): Entry(b"\\x00'", 2**63, 2**63),
    }
    async with _one_store(tested) as store:
        await store.transact(list(entries), lambda _: entries)
        assert (await store.read([*entries, b"missing"])).entries == entries
        await store.transact(list(entries), lambda _: dict.fromkeys(entries))
        assert (await store.read(list(entries))).entries == {}


async def check_bounds_the_values_of_a_read(tested: EngineUnderTest) -> None:
    """Raise `ValuesTooLargeError` beyond the limit, and count no value that is not needed."""
    entries = dict.fromkeys(_KEYS, Entry(bytes(1000), 1, 0))
    async with _one_store(tested) as store:
        if not declares(store, "accepts_engine_keys"):
            return
        await _write(store, entries)
        within = EngineKeys(_KEYS, without_value=_KEYS[:1], value_bytes_max=2000)
        found = (await store.read(within)).entries
        assert found.keys() == entries.keys(), "an entry without its value is missing"
        assert all(found[key] == entries[key] for key in _KEYS[1:]), "a needed value differs"
        beyond = EngineKeys(_KEYS, without_value=_KEYS[:1], value_bytes_max=1999)
        for call in (store.read, lambda keys: store.transact(keys, lambda _: {})):
            with suppress(ValuesTooLargeError):
                await call(beyond)
                raise AssertionError("values beyond `value_bytes_max` were fetched")


async def check_scans_in_order(tested: EngineUnderTest) -> None:
    """Return keys by their positions, and all of them but for those that were swept."""
    keys = sorted((b"k%d" % number for number in range(500)), key=position_of)
    async with _one_store(tested) as store:
        await store.transact(keys, lambda _: dict.fromkeys(keys, Entry(b"v", 1, 0)))
        found = list((await store.scan(0, 100)).entries)
        assert found == keys[:100], "a scan has another order than `position_of`"
        found = list((await store.scan(position_of(keys[100]), 1000)).entries)
        assert found == keys[100:], "a scan leaves keys out"
        await store.transact(keys, lambda _: dict.fromkeys(keys[5:], Entry(b"v", 2, 1)))
        while await store.tend():
            pass
        left = (await store.scan(0, 1000)).entries
        assert list(left) == keys[:5], "expired entries remain, or live ones were removed"


async def check_transactions_do_not_mix(tested: EngineUnderTest) -> None:
    """Transfer units between two keys through two servers: none is lost or seen twice."""
    moves = 10
    async with _two_servers(tested) as servers:
        clients = [await connect() for connect in servers for _ in range(3)]

        async def move(client: WireClient) -> None:
            for _ in range(moves):
                *_, reply = await client.ask_all(
                    [vtp.Multi(), vtp.Decr(b"a"), vtp.Incr(b"b"), vtp.Exec()]
                )
                assert isinstance(reply, vtp.ExecResults), reply

        async def check_total(client: WireClient) -> int:
            reply = await client.ask(vtp.MGet((b"a", b"b")))
            assert isinstance(reply, vtp.Strings), reply
            first, second = (int(value or 0) for value in reply.values)
            assert first + second == 0, "a read shows half a transaction"
            return second

        async def watch(client: WireClient) -> None:
            for _ in range(2 * moves):
                await check_total(client)

        movers = [clients[0], clients[1], clients[3], clients[4]]
        await asyncio.gather(*map(move, movers), watch(clients[2]), watch(clients[5]))
        assert await check_total(clients[0]) == moves * len(movers), "a change was lost"


async def check_is_linearizable(tested: EngineUnderTest) -> None:
    """Find an order that explains every answer of clients at two servers."""
    operations: dict[bytes, list[Interval]] = {key: [] for key in _KEYS}
    moment = 0

    async def work(client: WireClient, number: int) -> None:
        nonlocal moment
        rng = random.Random(_SEED + number)  # noqa: S311 - seeded test data
        for step in range(1, _REQUESTS):
            key, kind = rng.choice(_KEYS), rng.randrange(3)
            value = number * 1_000_000 + step * 1000
            command = (vtp.Get(key), vtp.Set(key, b"%d" % value), vtp.Incr(key))[kind]
            moment += 1
            begin = moment
            reply = await client.ask(command)
            moment += 1
            operations[key].append(Interval(begin, moment, _step(reply, value)))

    async with _two_servers(tested) as servers:
        clients = [await servers[number % 2]() for number in range(_CLIENTS)]
        await asyncio.gather(*(work(client, number) for number, client in enumerate(clients, 1)))
    for key, intervals in operations.items():
        assert is_linearizable(intervals), f"the answers about {key!r} have no order"


async def check_prevents_write_skew(tested: EngineUnderTest) -> None:
    """Race two transactions that each write one key only if the other key is unchanged.

    Snapshot isolation lets both write, and so does locking only the entries that exist.
    """

    async def write_if_first(store: EngineStore, keys: list[bytes], own: bytes) -> None:
        def change(view: EngineView) -> Mapping[bytes, Entry | None]:
            return {} if written in view.entries.values() else {own: written}

        await store.transact(keys, change)

    initial, written = Entry(b"initial", 1, 0), Entry(b"written", 2, 0)
    async with _two_stores(tested) as (one, two):
        for number in range(_ROUNDS):
            keys = [b"a%d" % number, b"b%d" % number]
            if number % 2:
                await _write(one, dict.fromkeys(keys, initial))
            await asyncio.gather(
                write_if_first(one, keys, keys[0]), write_if_first(two, keys, keys[1])
            )
            writers = list((await one.read(keys)).entries.values()).count(written)
            assert writers > 0, "a committed change is missing"
            assert writers == 1, "write skew: two transactions each missed the other's change"


async def check_reads_are_never_stale(tested: EngineUnderTest) -> None:
    """Show each commit at once at another server, as a cache or a replica does not."""
    key = b"a"
    seen: list[Entry | None] = []

    def observe(view: EngineView) -> Mapping[bytes, Entry | None]:
        seen.append(view.entries.get(key))
        return {}

    async with _two_stores(tested) as (writer, reader):
        for number in range(1, _ROUNDS):
            entry = Entry(b"%d" % number, number, 0) if number % 3 else None
            await _write(writer, {key: entry})
            found = (await reader.read([key])).entries.get(key)
            assert found == entry, "a stale read: it misses a commit of another server"
            is_listed = key in (await reader.scan(0, 10)).entries
            assert is_listed is (entry is not None), "a stale scan: it misses a commit"
            await reader.transact([key], observe)
            assert seen[-1] == entry, "a stale transaction: it misses a commit"


async def check_revisions_follow_values(tested: EngineUnderTest) -> None:
    """Raise the revision with each stored value, across deletes and servers, and only then."""
    await _check_revisions(tested, revisions.revisions_follow_values)


async def check_reported_revisions_are_stored(tested: EngineUnderTest) -> None:
    """Store the revisions that ATOMIC and ONCE report, also for several writes of one batch."""
    await _check_revisions(tested, revisions.batches_keep_revisions_apart)


async def check_revisions_follow_commits(tested: EngineUnderTest) -> None:
    """Let one guard on an absent key hold at a time, and give each winner a higher revision."""
    await _check_revisions(tested, revisions.guards_exclude)


async def check_revisions_outlast_a_sweep(tested: EngineUnderTest) -> None:
    """Give a key a higher revision than before, also after `tend` has removed what was left."""
    await _check_revisions(tested, partial(revisions.revisions_outlast, partial(_sweep, tested)))


async def check_reads_pages_of_prefixes(tested: EngineUnderTest) -> None:
    """Return the live keys of a prefix within the bounds of a page."""
    async with _two_stores(tested) as (writer, reader):
        if declares(reader, "reads_prefixes"):
            await prefixes.pages_keep_their_bounds(writer, cast("PrefixStore", reader))


async def check_tags_follow_prefixes(tested: EngineUnderTest) -> None:
    """Change the tag of a prefix whenever one of its keys changes, in any order of revisions."""
    async with _two_stores(tested) as (writer, reader):
        if declares(reader, "reads_prefixes"):
            await prefixes.tags_follow_changes(writer, cast("PrefixStore", reader))


async def check_kinds_follow_values(tested: EngineUnderTest) -> None:
    """Keep a kind until the value is replaced. It passes for a store without `stores_kinds`."""
    value = hashes.encode_hash({b"field": b"value"})
    steps: list[tuple[vtp.Command, dict[bytes, int]]] = [
        (vtp.MSet(((b"a", value), (b"b", value))), {b"a": 0, b"b": 0}),
        (vtp.SetTyped(b"a", value, hashes.KIND), {b"a": 1, b"b": 0}),
        (vtp.Expire(b"a", 3600), {b"a": 1, b"b": 0}),
        (vtp.Rename(b"a", b"c"), {b"b": 0, b"c": 1}),
        (vtp.Set(b"a", value), {b"a": 0, b"b": 0, b"c": 1}),
        (vtp.Set(b"c", value), {b"a": 0, b"b": 0, b"c": 0}),
    ]
    async with _two_stores(tested) as (_, store):
        if not declares(store, "stores_kinds"):
            return
        async with _two_servers(tested) as (connect, _):
            client = await connect()
            for command, kinds in steps:
                reply = await client.ask(command)
                assert not isinstance(reply, vtp.ErrorReply), reply
                for skipped in ((), _KEYS):
                    keys = EngineKeys(
                        _KEYS, without_value=skipped, value_bytes_max=1024, with_revisions=True
                    )
                    entries = (await store.read(keys)).entries
                    found = {key: entry.kind for key, entry in entries.items()}
                    assert found == kinds, f"the kinds are {found} after {command}"
                assert (await store.scan(0, 10)).entries.keys() == kinds.keys(), "a scan differs"
                if declares(store, "reads_prefixes"):
                    page = await cast("PrefixStore", store).read_prefix(b"", b"", 10, 1024)
                    found = {key: entry.kind for key, entry in page.view.entries.items()}
                    assert found == kinds, f"a page has the kinds {found} after {command}"


async def check_snapshots_are_of_one_moment(tested: EngineUnderTest) -> None:
    """Count and yield the live entries, and neither delay nor show later writes."""
    async with _two_stores(tested) as (writer, reader):
        if declares(reader, "handles_all_keys"):
            await whole.snapshots_are_of_one_moment(writer, cast("WholeStore", reader))


async def check_replaces_all_or_nothing(tested: EngineUnderTest) -> None:
    """Replace all entries at once, beside readers and `tend`, with growing revisions."""
    async with _two_stores(tested) as (store, other):
        replacer = cast("WholeStore", store)
        if declares(store, "handles_all_keys") and replacer.can_replace_all:
            await whole.replacements_are_atomic(replacer, other)


async def check_lists_servers(tested: EngineUnderTest) -> None:
    """Show the last report of each server to the others, until it is removed."""
    async with _two_stores(tested) as stores:
        if not declares(stores[0], "lists_servers"):
            return
        first, second = cast("Sequence[RosterStore]", stores)
        for name, content in (("a", b"old"), ("b", b"gone"), ("a", b"\xff"), ("c", b"")):
            await first.report_server(name, content)
        await second.report_server("b", None)
        rows = await second.servers(9)
        assert {row.name: row.content for row in rows} == {"a": b"\xff", "c": b""}, "reports differ"
        assert all(0 <= row.age_ms < _REPORT_AGE_MS_MAX for row in rows), "a new report is old"
        assert len(await second.servers(1)) == 1, "the list is not bounded"
        assert not (await stores[0].scan(0, 1)).entries, "a report shows among the keys"


async def check_keeps_sealed_data_apart(tested: EngineUnderTest) -> None:
    """Convert all data, and refuse a store or a value of the other form."""
    async with _two_stores(tested) as (store, running):
        if declares(store, "seals_values"):
            await sealing.forms_do_not_mix(partial(tested.engine.open, tested.url), running)


async def _sweep(tested: EngineUnderTest) -> None:
    async with _one_store(tested) as store:
        while await store.tend():
            pass


async def _check_revisions(
    tested: EngineUnderTest, rule: Callable[[Sequence[WireClient]], Awaitable[None]]
) -> None:
    """Run a rule with four clients, which alternate between two servers."""
    async with _one_store(tested) as store:
        if declares(store, "stores_revisions"):
            async with _two_servers(tested) as servers:
                await rule([await connect() for _ in range(2) for connect in servers])


async def _write(store: EngineStore, changes: Mapping[bytes, Entry | None]) -> None:
    await store.transact(list(changes), lambda _: changes)


def _step(reply: vtp.Reply, written: int) -> Callable[[int], int | None]:
    """Return what an operation with this reply makes of a value; 0 stands for no key."""
    if isinstance(reply, vtp.Ok):
        return lambda _: written
    if isinstance(reply, vtp.Integer):
        answer = reply.value
        return lambda state: answer if state + 1 == answer else None
    assert isinstance(reply, vtp.Value | vtp.NotFound), reply
    read = int(reply.data) if isinstance(reply, vtp.Value) else 0
    return lambda state: state if state == read else None


def _two_urls(tested: EngineUnderTest) -> tuple[str, str]:
    return tested.url, tested.second_url or tested.url


async def check_shares_one_row(tested: EngineUnderTest) -> None:
    """Let two stores race to swap the shared row, and require the winner's in all views."""
    views: list[EngineView] = []

    def keep(view: EngineView) -> Mapping[bytes, Entry | None]:
        views.append(view)
        return {}

    async with _two_stores(tested) as stores:
        if not declares(stores[0], "shares_users"):
            return
        first, second = cast("Sequence[SharingStore]", stores)
        assert not await first.swap_shared(1, SharedRow(2, b"x")), "an absent row has a revision"
        known = 0
        for revision in range(2**52, 2**52 + 10, 2):
            rows = SharedRow(revision, b"\x00"), SharedRow(revision + 1, b"\xff" * 5000)
            swaps = first.swap_shared(known, rows[0]), second.swap_shared(known, rows[1])
            won = list(await asyncio.gather(*swaps))
            assert won.count(True) == 1, "not exactly one of two concurrent swaps succeeds"
            row, loser = rows[won.index(True)], stores[won.index(False)]
            assert await second.read_shared(known) == row, "a read misses a swap"
            keys = EngineKeys(_KEYS, without_value=(), value_bytes_max=1, shared_revision=known)
            await loser.transact(keys, keep)
            assert views[-1].shared == (await loser.read(keys)).shared == row, (
                "a view misses a swap"
            )
            known = row.revision
        assert not (await stores[0].scan(0, 1)).entries, "the row shows among the keys"


@asynccontextmanager
async def _one_store(tested: EngineUnderTest) -> AsyncIterator[EngineStore]:
    store = tested.engine.open(tested.url)
    try:
        yield store
    finally:
        await store.close()


@asynccontextmanager
async def _two_stores(tested: EngineUnderTest) -> AsyncIterator[Sequence[EngineStore]]:
    """Yield two connected stores on one database."""
    async with AsyncExitStack() as opened:
        stores = [tested.engine.open(url) for url in _two_urls(tested)]
        for store in stores:
            opened.push_async_callback(store.close)
            await store.tend()
        yield stores


@asynccontextmanager
async def _two_servers(
    tested: EngineUnderTest,
) -> AsyncIterator[Sequence[Callable[[], Awaitable[WireClient]]]]:
    """Run two servers on one database; yield a connect function for each."""
    async with AsyncExitStack() as opened:
        servers = []
        for url in _two_urls(tested):
            settings = Settings(
                storage_backend="memory", disable_auth=True, data_engine=_NAME, data_engine_url=url
            )
            directory = Path(opened.enter_context(tempfile.TemporaryDirectory()))
            serving = serve_in_memory(directory, settings, extra_plugins=[tested])
            servers.append((await opened.enter_async_context(serving)).handshake)
        yield servers


ENGINE_CHECKS: Final[tuple[EngineCheck, ...]] = (
    check_answers_as_the_memory_does,
    check_keeps_odd_entries,
    check_bounds_the_values_of_a_read,
    check_scans_in_order,
    check_transactions_do_not_mix,
    check_is_linearizable,
    check_prevents_write_skew,
    check_reads_are_never_stale,
    check_revisions_follow_values,
    check_reported_revisions_are_stored,
    check_revisions_follow_commits,
    check_revisions_outlast_a_sweep,
    check_kinds_follow_values,
    check_shares_one_row,
    check_reads_pages_of_prefixes,
    check_tags_follow_prefixes,
    check_snapshots_are_of_one_moment,
    check_replaces_all_or_nothing,
    check_lists_servers,
    check_keeps_sealed_data_apart,
)
