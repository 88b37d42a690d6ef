"""A transaction is one request if that can hold it, and is never applied in part."""

import asyncio
import json
import random
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

import vaylix_protocol as vtp
from support.client_kinds import call, commit, kinds, opened
from support.local_cluster import LocalCluster, until
from vaylix_client import Call, aio
from vaylix_client.errors import (
    ClientError,
    InvalidCallError,
    InvalidIntegerError,
    NotLeaderError,
    OutcomeUnknownError,
    TransactionExpiredError,
)
from vaylix_protocol.hashes import KIND, encode_hash
from vaylix_server import Settings, compose
from vaylix_server.testing import free_ports

PASSWORD = "Meadow-House-42"
LIMITS = {"max_value_bytes": 64, "max_keys_per_batch": 3}
HEADER_BYTES, HELLO = 14, 0xF0


class Relay:
    """Copies the connections of clients to a port, and notes their requests."""

    def __init__(self, port):
        self.port = port
        # The requests of each read.
        self.bursts = []
        # Awaited for each burst before the server gets it.
        self.on_burst = None
        # Whether the next replies end the connections instead of reaching the client.
        self.drops_replies = False
        # Whether replies are lost, while their connections stay open.
        self.holds_replies = False
        self._writers = []

    @property
    def kinds(self):
        return [type(command) for burst in self.bursts for command in burst]

    def disconnect(self):
        while self._writers:
            self._writers.pop().close()

    async def serve(self, reader, writer):
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", self.port)
        self._writers += [writer, server_writer]
        with suppress(OSError):
            await asyncio.gather(
                self._ask(reader, server_writer), self._answer(server_reader, writer)
            )

    async def _ask(self, reader, writer):
        unparsed = b""
        while data := await reader.read(1 << 20):
            burst, unparsed = _requests_in(unparsed + data)
            self.bursts.append(burst)
            if self.on_burst is not None:
                await self.on_burst(burst)
            if not writer.is_closing():
                writer.write(data)
        writer.close()

    async def _answer(self, reader, writer):
        while (data := await reader.read(1 << 20)) and not self.drops_replies:
            if not self.holds_replies:
                writer.write(data)
        self.drops_replies = False
        writer.close()


def _requests_in(data):
    commands = []
    while len(data) >= (end := HEADER_BYTES + int.from_bytes(data[6:10])):
        body, data = data[HEADER_BYTES:end], data[end:]
        if body[0] != HELLO:
            commands.append(vtp.decode_request(body).command)
    return commands, data


@asynccontextmanager
async def relay_to(port):
    """Yield a relay, whose `address` leads to that port."""
    relay = Relay(port)
    async with await asyncio.start_server(relay.serve, "127.0.0.1", 0) as listener:
        relay.address = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        try:
            yield relay
        finally:
            relay.disconnect()


@asynccontextmanager
async def relayed(port, kind="asyncio", **options):
    """Yield a client, and the relay through which it is connected."""
    async with (
        relay_to(port) as relay,
        opened(kind, f"vaylix://{relay.address}", **options) as client,
    ):
        yield client, relay


@asynccontextmanager
async def served(directory, **settings):
    """Yield the port of a new server."""
    (port,) = free_ports(1)
    settings = {"disable_auth": True} | settings
    async with compose(Settings(data_dir=directory, port=port, **settings)):
        yield port


async def outcome_of(client, calls, *, needs_multi):
    """Return the results of a transaction, or the class and code of its error."""
    transaction = client.transaction()
    for each in calls:
        transaction.execute(each)
    if needs_multi:
        transaction.ping()
    try:
        return (await commit(transaction))[: len(calls)]
    except ClientError as error:
        return type(error), error.code, error.retryable


async def count(client, key="n"):
    async with client.transaction() as transaction:
        number = transaction.incr(key)
    return number.result()


def count_together(client, times):
    return asyncio.gather(*(count(client) for _ in range(times)), return_exceptions=True)


def random_call(rng):
    def key():
        # The user may only read "r", and may not use "x".
        return rng.choices(["a", "a1", "a2", "a-hash", "a-max", "r", "x"], [9, 9, 9, 1, 1, 1, 1])[0]

    def keys():
        return [key() for _ in range(rng.choices([1, 2, 4], [9, 9, 1])[0])]

    value = rng.choices(["1", "QUEUED", "v" * 65], [20, 3, 1])[0]
    make = aio.Client
    usual = [
        make.set(key(), value),
        make.set(key(), value, ex=3600),
        make.set_if_absent(key(), value, px=3_600_000),
        make.set_if_present(key(), value),
        make.mset(dict.fromkeys(keys(), value)),
        make.exists(key()),
        make.delete(rng.choice(["a", "a1"])),
        make.incr(key()),
        make.decr(key()),
        make.expire(key(), 3600),
        make.persist(key()),
        make.rename("a", "a1"),
        make.get(key()),
        make.getdel(key()),
        make.mget(*keys()),
        make.set_and_get(key(), value),
    ]
    rare = [
        make.dbsize(),
        make.scan_page(0, pattern="a*"),
        make.clear(),
        # The first cannot be queued, and the second cannot be encoded.
        make.health(),
        Call(vtp.Get(b"a" * 70_000), repr, reads_only=True),
    ]
    return rng.choice(rare if rng.random() < 0.04 else usual)


async def create_ann(admin):
    """Create a user who may use "a*", may read "r", and may not ask for INFO."""
    await admin.create_user("ann", PASSWORD)
    await admin.create_role("some")
    for permission, pattern in (("read", "a*"), ("write", "a*"), ("read", "r")):
        await admin.grant_permission(permission, "some", pattern=pattern)
    await admin.grant_role("some", "ann")


async def observe(port, seed, *, needs_multi):
    """Run random transactions; return their outcomes and the data, and the number of MULTIs."""
    rng, outcomes = random.Random(seed), []
    url = f"vaylix://127.0.0.1:{port}"
    async with await aio.connect(url, user="vaylix", password=PASSWORD, kinds=True) as admin:
        await create_ann(admin)
        async with relayed(port, user="ann", password=PASSWORD) as (client, relay):
            for _ in range(4):
                await admin.set_typed("a-hash", encode_hash({b"f": b"v"}), KIND)
                await admin.set("a-max", 2**63 - 1)
                plans = [[random_call(rng) for _ in range(rng.randint(1, 4))] for _ in range(30)]
                # Chance seldom gives a transaction that fails while it is executed.
                plans.append([aio.Client.set("a1", "new"), aio.Client.incr("a-hash")])
                outcomes += [await outcome_of(client, x, needs_multi=needs_multi) for x in plans]
        items = await admin.read_prefix("")
        data = [(item.key, item.value, bool(item.expires_at_ms)) for item in items]
    return outcomes, data, relay.kinds.count(vtp.Multi)


@pytest.mark.medium
@pytest.mark.parametrize("node", ["standalone", "serving follower"])
async def test_one_request_has_the_effect_and_the_results_of_multi(tmp_path, node):
    settings = {"disable_auth": False, "password": PASSWORD, **LIMITS}
    observed = []
    for needs_multi in (False, True):
        directory = tmp_path / str(needs_multi)
        async with AsyncExitStack() as stack:
            if node == "standalone":
                port = await stack.enter_async_context(served(directory, **settings))
            else:
                cluster = LocalCluster(directory, 2, follower_mode="serve", **settings)
                _, follower = await (await stack.enter_async_context(cluster)).roles()
                port = follower.settings.port
            observed.append(await observe(port, node, needs_multi=needs_multi))
    (outcomes, data, multi_count), (expected, expected_data, _) = observed
    assert data == expected_data
    for outcome, reference in zip(outcomes, expected, strict=True):
        # Of several faults in a transaction, each form may name another one.
        assert outcome == reference or (type(outcome) is type(reference) is tuple)
    errors = {outcome for outcome in outcomes if type(outcome) is tuple}
    assert errors <= set(filter(lambda each: type(each) is tuple, expected))
    assert {"SRV-013", "SRV-017", "ENG-020"} <= {code for _, code, _ in errors}
    assert multi_count < len(outcomes) / 5


@kinds
async def test_a_transaction_is_one_request(tmp_path, kind):
    async with served(tmp_path) as port, relayed(port, kind) as (client, relay):
        for expected in (1, 2):
            tx = client.transaction()
            tx.set("k", "v"), tx.incr("n"), tx.expire("k", 60.5), tx.get("k")
            assert await commit(tx) == [None, expected, True, b"v"]
        assert tx.revision == (await call(client.read, "n")).revision
    assert relay.kinds[-4:] == [vtp.Health, vtp.Atomic, vtp.Atomic, vtp.Read]


async def test_concurrent_transactions_leave_together_and_keep_their_order_among_calls(tmp_path):
    async with served(tmp_path) as port, relayed(port) as (client, relay):
        calls = [count(client), count(client), client.get("n"), count(client)]
        assert await asyncio.gather(*calls) == [1, 2, b"2", 3]
    assert list(map(type, relay.bursts[-1])) == [vtp.Atomic, vtp.Atomic, vtp.Get, vtp.Atomic]


@kinds
@pytest.mark.parametrize("limit", [4096, 2**20])
async def test_a_transaction_may_be_larger_than_a_request_also_without_info(tmp_path, kind, limit):
    settings = {"disable_auth": False, "password": PASSWORD, "max_request_payload_bytes": limit}
    value = "v" * (limit // 5)
    async with served(tmp_path, **settings) as port:
        async with await aio.connect(f"vaylix://vaylix:{PASSWORD}@127.0.0.1:{port}") as admin:
            await create_ann(admin)
        async with relayed(port, kind, user="ann", password=PASSWORD) as (client, relay):
            tx = client.transaction()
            for number in range(6):
                tx.set(f"a{number}", value)
            await commit(tx)
            assert await call(client.get, "a5") == value.encode()
            tx = client.transaction()
            tx.check_value("a", None)
            for number in range(6):
                tx.set(f"a{number}", value)
            with pytest.raises(InvalidCallError, match=f"exceeds maximum {limit} bytes"):
                await commit(tx)
    assert vtp.Exec in relay.kinds
    assert vtp.Info not in relay.kinds


@pytest.mark.parametrize("records_all", [False, True])
async def test_the_audit_record_of_a_denied_transaction_names_its_commands(tmp_path, records_all):
    settings = {"disable_auth": False, "password": PASSWORD, "audit_commands": records_all}
    async with served(tmp_path, **settings) as port:
        async with await aio.connect(f"vaylix://vaylix:{PASSWORD}@127.0.0.1:{port}") as admin:
            await create_ann(admin)
        async with await aio.connect(f"vaylix://ann:{PASSWORD}@127.0.0.1:{port}") as client:
            for denied in (aio.Client.delete("x"), aio.Client.incr("x")):
                await outcome_of(client, [aio.Client.set("a", 1), denied], needs_multi=False)
    events = map(json.loads, (tmp_path / "audit.log").read_text().splitlines())
    assert [each["details"] for each in events if each["error_code"] == "SRV-017"] == [
        {"commands": "SET,DEL"},
        {"commands": "SET,ADD"},
    ]


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
@pytest.mark.parametrize("needs_multi", [False, True])
async def test_a_stall_applies_no_part_of_a_transaction(tmp_path, kind, needs_multi):
    async def stall(burst):
        if "ann" in repr(burst):
            relay.on_burst = None
            await asyncio.sleep(1.1)

    transfer = [aio.Client.set("ann", 0), aio.Client.set("bob", 100)]
    async with (
        served(tmp_path, transaction_max_seconds=1) as port,
        relayed(port, kind) as (client, relay),
    ):
        await call(client.mset, {"ann": 100, "bob": 0})
        relay.on_burst = stall
        outcome = await outcome_of(client, transfer, needs_multi=needs_multi)
        balances = await call(client.mget, "ann", "bob")
    if needs_multi:
        assert (outcome[0], balances) == (TransactionExpiredError, [b"100", b"0"])
    else:
        assert (outcome, balances) == ([None, None], [b"0", b"100"])


async def test_transactions_without_a_reply_have_an_unknown_outcome(tmp_path):
    async with served(tmp_path) as port, relayed(port) as (client, relay):
        await count(client)
        relay.drops_replies = True
        outcomes = await count_together(client, 3)
    assert [type(each) for each in outcomes] == [OutcomeUnknownError] * 3


async def test_a_cancelled_transaction_leaves_the_others_their_results(tmp_path):
    async with served(tmp_path) as port, relayed(port) as (client, relay):
        tasks = [asyncio.create_task(count(client)) for _ in range(3)]

        async def cancel(burst):
            if type(burst[0]) is vtp.Atomic:
                tasks[1].cancel()

        relay.on_burst = cancel
        assert [await tasks[0], await tasks[2], await count(client)] == [1, 3, 4]
        assert tasks[1].cancelled()


@pytest.mark.medium
@pytest.mark.parametrize("are_applied", [False, True])
async def test_a_cluster_recovers_the_outcomes_of_concurrent_transactions(tmp_path, are_applied):
    async with LocalCluster(tmp_path, 2) as cluster:
        leader, _ = await cluster.roles()
        async with relayed(leader.settings.port) as (client, relay):

            async def disconnect(burst):
                if type(burst[0]) is vtp.Atomic:
                    relay.on_burst, relay.drops_replies = None, are_applied
                    if not are_applied:
                        relay.disconnect()

            relay.on_burst = disconnect
            assert sorted(await count_together(client, 5)) == [1, 2, 3, 4, 5]
            assert await client.get("n") == b"5"
        assert relay.on_burst is None


@pytest.mark.medium
@pytest.mark.parametrize(("kind", "mode"), [("asyncio pool", "serve"), ("blocking", "redirect")])
async def test_the_other_nodes_tell_an_outcome_that_a_restarted_leader_cannot(tmp_path, kind, mode):
    settings = {"disable_auth": False, "password": PASSWORD, "follower_mode": mode}
    async with LocalCluster(tmp_path, 3, **settings) as cluster:
        leader, restarted, other = await cluster.roles()
        async with relay_to(leader.settings.port) as relay:
            hosts = [relay.address, *(f"127.0.0.1:{x.settings.port}" for x in (restarted, other))]
            url = f"vaylix://vaylix:{PASSWORD}@{','.join(hosts)}"
            async with opened(kind, url, connect_timeout_seconds=30) as client:
                assert await call(client.incr, "n") == 1
                relay.holds_replies = True
                tx = client.transaction()
                tx.incr("n"), tx.get("n")
                committing = asyncio.create_task(commit(tx))

                async def is_applied():
                    return await restarted.ask(vtp.Get(b"n")) == vtp.Value(b"2")

                await until(is_applied)
                assert await restarted.ask(vtp.Save()) == vtp.Ok()
                await restarted.stop()
                await restarted.start()
                await until(is_applied)

                async def is_promoted():
                    # A node that has just started is refused for an election timeout.
                    await restarted.ask(vtp.PromoteFollower())
                    return (await restarted.health())["role"] == "leader"

                await until(is_promoted)
                relay.holds_replies = False
                relay.disconnect()
                assert await committing == [2, b"2"]
                assert await call(client.get, "n") == b"2"
        metrics = await restarted.fields(vtp.Metrics())
        assert metrics["vaylix.server.recovery.unknown.count"] == "1"


@kinds
async def test_counters_keep_their_expiry(tmp_path, kind):
    async with served(tmp_path) as port, relayed(port, kind) as (client, _):
        await call(client.set, "rate", 0, ex=60)
        assert [await call(client.incr, "rate"), await call(client.decr, "rate")] == [1, 0]
        pipe, tx, multi = client.pipeline(), client.transaction(), client.transaction()
        pipe.incr("rate"), tx.incr("rate"), multi.decr("rate"), multi.dbsize()
        assert [await commit(each) for each in (pipe, tx, multi)] == [[1], [2], [1, 1]]
        assert 0 < await call(client.ttl, "rate") <= 60
        await call(client.set, "text", "x")
        with pytest.raises(InvalidIntegerError):
            await call(client.incr, "text")


@kinds
async def test_integers_are_stored_as_their_digits(tmp_path, kind):
    async with served(tmp_path) as port, relayed(port, kind) as (client, _):
        await call(client.mset, {"a": -1, "b": 10**30})
        await call(client.setnx, "c", 0)
        await call(client.update, "c", lambda old: int(old) + 7)
        tx = client.transaction()
        tx.check_value("c", 7), tx.set("d", 8), tx.mget("a", "b", "c", "d")
        assert await commit(tx) == [None, [b"-1", b"1" + b"0" * 30, b"7", b"8"]]
        for value in (True, 1.5, None):
            with pytest.raises(TypeError, match="expected str, bytes or int"):
                await call(client.set, "a", value)
        with pytest.raises(TypeError, match="expected str or bytes"):
            await call(client.get, 1)


@pytest.mark.medium
async def test_a_node_that_has_not_joined_refuses_counters_and_transactions_as_retryable(tmp_path):
    async with LocalCluster(tmp_path, 2) as cluster:
        node = await cluster.add("new")
        url = f"vaylix://127.0.0.1:{node.settings.port}"
        async with await aio.connect(url, connect_timeout_seconds=0.5) as client:
            for attempt in (lambda: client.incr("n"), lambda: count(client)):
                with pytest.raises(NotLeaderError, match="never_caught_up") as caught:
                    await attempt()
                assert caught.value.retryable
