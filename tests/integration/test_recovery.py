"""The Python clients and the shell lose their connection or their node, and get no error."""

from __future__ import annotations

import asyncio
import itertools
import signal
import subprocess
import sys
import time
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support.balancer import Balancer
from support.client_kinds import KINDS, call, commit, kinds, opened
from support.faults import Links
from support.local_cluster import until
from vaylix_client import Pool, blocking, connect
from vaylix_client._connection.failover import LOSSES_MAX
from vaylix_client.errors import (
    CallTimeoutError,
    ConflictError,
    InvalidIntegerError,
    NotLeaderError,
    NotSentError,
    OutcomeUnknownError,
    QuotaExceededError,
    UnconfirmedError,
    WrongKindError,
)
from vaylix_protocol import Opcode
from vaylix_protocol.hashes import KIND, encode_hash
from vaylix_server.testing import ClusterProcesses, free_ports

pytestmark = pytest.mark.long

SHELL = Path(sys.executable).with_name("vaylix-client")
# A busy machine may need several elections.
PATIENT = {"connect_timeout_seconds": 40.0, "call_timeout_seconds": 60.0}
# Behind the header of a frame, the flags and the request id.
OPCODE_AT = 14 + 1 + 16
NUMBERS = itertools.count()
applied = pytest.mark.parametrize("is_applied", [False, True], ids=["request", "reply"])


@contextmanager
def serving_cluster(directory, *flags):
    ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
    flags = ("--follower-mode=serve", *flags)
    with (
        closing(Links(ports)) as links,
        ClusterProcesses(directory, *flags, ports=ports, addresses=links.addresses) as cluster,
    ):
        cluster.ports, cluster.links = ports, links
        settle(cluster)
        yield cluster


def settle(cluster) -> str:
    leader = cluster.wait_for_leader()
    for name in cluster.nodes.keys() - {leader}:
        cluster.wait_until_current(name)
    return leader


def url_of(*ports, login="vaylix:secret") -> str:
    return f"vaylix://{login}@" + ",".join(f"127.0.0.1:{port}" for port in ports)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with serving_cluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running


@pytest.fixture
def balancer(cluster):
    with closing(Balancer(cluster.ports)) as running:
        running.url = url_of(running.address[1])
        yield running
        assert not running.losses, "a connection was not lost"


@pytest.fixture
def key() -> str:
    return f"key{next(NUMBERS)}"


def begins_with(data: bytes, *opcodes) -> bool:
    # A request without metadata has no flags; a reply begins with the time in its id.
    return len(data) > OPCODE_AT and data[14] == 0 and data[OPCODE_AT] in opcodes


def lose(balancer, opcode, is_applied) -> None:
    """Break the connection at the next write to it that begins with such a request."""
    balancer.losses.append((lambda data: begins_with(data, opcode), is_applied))


@kinds
@applied
async def test_calls_pipelines_and_transactions_get_their_results(balancer, key, kind, is_applied):
    async with opened(kind, balancer.url, **PATIENT) as client:
        lose(balancer, Opcode.ADD, is_applied)
        lose(balancer, Opcode.RECOVER_AFTER, is_applied)
        assert await call(client.incr, key) == 1

        lose(balancer, Opcode.GET, is_applied)
        assert await call(client.get, key) == b"1"

        lose(balancer, Opcode.GET, is_applied)
        pipe = client.pipeline()
        pipe.get(key), pipe.incr(key), pipe.get(key), pipe.delete(key), pipe.incr(key)
        assert await commit(pipe) == [b"1", 2, b"2", 1, 1]

        for count, opcode in enumerate((Opcode.MULTI, Opcode.ADD, Opcode.EXEC, Opcode.ATOMIC), 2):
            tx = client.transaction()
            tx.incr(key), tx.delete("absent"), tx.mget(key, "absent")
            if opcode is not Opcode.ATOMIC:
                tx.ping()
            lose(balancer, opcode, is_applied)
            assert (await commit(tx))[:3] == [count, 0, [b"%d" % count, None]]
        assert await call(client.get, key) == b"5"


@applied
async def test_a_lock_is_acquired_and_released(balancer, key, is_applied):
    async with await connect(balancer.url, **PATIENT) as client:
        lose(balancer, Opcode.ATOMIC, is_applied)
        async with client.lock(key, ttl=600):
            assert await client.exists(key)
            lose(balancer, Opcode.ATOMIC, is_applied)
        assert not await client.exists(key)


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_a_renewal_does_not_wait_for_the_close_of_one_that_timed_out(balancer, key, kind):
    """On a slow cluster its time may suffice for one entry of the log, but not for two."""
    writes = []

    def record(data: bytes) -> bool:
        if begins_with(data, Opcode.ATOMIC, Opcode.RECOVER):
            writes.append(data[OPCODE_AT])
        return False

    async with opened(kind, balancer.url, **PATIENT) as client:
        lock = client.lock(key, ttl=6)
        await call(lock.acquire)
        lose(balancer, Opcode.ATOMIC, is_applied=None)
        balancer.losses.append((record, False))
        await until(lambda: asyncio.sleep(0, bool(writes)))
        balancer.losses.clear()
        await call(lock.release)
    assert writes[0] == Opcode.ATOMIC


@applied
async def test_concurrent_calls_of_one_connection_count_once_each(balancer, key, is_applied):
    async with await connect(balancer.url, in_flight_max=50, **PATIENT) as client:
        lose(balancer, Opcode.ADD, is_applied)
        counts = await asyncio.gather(*(client.incr(key) for _ in range(200)))
        assert sorted(counts) == list(range(1, 201))


async def test_a_failure_is_recovered_and_nothing_is_sent_behind_its_successor(balancer, key):
    async with await connect(balancer.url, **PATIENT) as client:
        await client.set(key, "text")
        lose(balancer, Opcode.ADD, is_applied=True)
        pipe = client.pipeline()
        failed, refused, last = pipe.incr(key), pipe.set("k" * 2000, ""), pipe.set(key, "1")
        with pytest.raises(InvalidIntegerError):
            await commit(pipe)
        with pytest.raises(InvalidIntegerError):
            failed.result()
        # The last write may have been behind the close; then the server refuses this one again.
        with pytest.raises((NotSentError, QuotaExceededError)):
            refused.result()
        last.result()
        assert await client.get(key) == b"1"


async def test_a_request_that_ends_each_of_its_connections_is_given_up(balancer, key):
    async with await connect(balancer.url, **PATIENT) as client:
        for _ in range(LOSSES_MAX):
            lose(balancer, Opcode.ADD, is_applied=False)
        with pytest.raises(NotSentError, match="not executed"):
            await client.incr(key)
        assert not await client.exists(key)


async def test_other_commands_and_a_client_that_opts_out_are_not_recovered(balancer, key):
    async with await connect(balancer.url, **PATIENT) as client:
        lose(balancer, Opcode.CREATE_ROLE, is_applied=True)
        with pytest.raises(OutcomeUnknownError):
            await client.create_role(key)
    async with await connect(balancer.url, recover=False) as client:
        lose(balancer, Opcode.ADD, is_applied=True)
        with pytest.raises(OutcomeUnknownError):
            await client.incr(key)


async def test_the_url_turns_recovery_off(balancer, key):
    for kind in KINDS:
        async with opened(kind, f"{balancer.url}?recover=false") as client:
            lose(balancer, Opcode.ADD, is_applied=True)
            with pytest.raises(OutcomeUnknownError):
                await call(client.incr, key)


@pytest.mark.parametrize(("query", "flags"), [("?recover=false", []), ("", ["--disable-recovery"])])
def test_the_shell_can_turn_recovery_off(balancer, key, query, flags):
    lose(balancer, Opcode.INCR, is_applied=True)
    command = [SHELL, "--url", balancer.url + query, *flags, "incr", key]
    done = subprocess.run(command, text=True, capture_output=True, check=False)
    assert (done.returncode, "outcome unknown" in done.stderr) == (9, True)


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_a_large_write_leaves_a_follower_that_the_leader_does_not_hear(
    cluster, key, kind, monkeypatch
):
    # So only the report of the other nodes can end the wait.
    monkeypatch.setattr("vaylix_client._connection.leader_watch.SILENT_SECONDS", 600)
    leader = settle(cluster)
    ports = {name: port for name, port in cluster.ports.items() if name != leader}
    node, value = cluster.nodes[next(iter(ports))], bytes(200_000)
    with closing(Balancer(ports)) as balancer:
        async with opened(kind, url_of(balancer.address[1]), **PATIENT) as client:
            node.signal(signal.SIGSTOP)
            try:
                await call(client.set, key, value)
            finally:
                node.signal(signal.SIGCONT)
            assert await call(client.get, key) == value
    settle(cluster)


def test_a_user_who_may_not_write_closes_no_origin(cluster, key):
    with cluster.admin(cluster.wait_for_leader()) as client:
        assert client.ask(vtp.Recover(b"", b"", 2**64 - 1)).code == "SRV-036"
        assert client.ask(vtp.CreateUser(key, "long-Enough-123")) == vtp.Ok()
        client.login(key, "long-Enough-123")
        assert client.ask(vtp.Recover(bytes(16), bytes(16), 0)).code == "SRV-017"


async def test_the_transactions_of_a_user_who_may_not_write_outlast_a_loss(balancer, key):
    async with await connect(balancer.url, **PATIENT) as admin:
        await admin.create_user(key, "long-Enough-123")
        await admin.create_role(key)
        await admin.grant_permission("read", key)
        await admin.grant_role(key, key)
        await admin.set(key, "value")
    url = url_of(balancer.address[1], login=f"{key}:long-Enough-123")
    for kind in KINDS:
        async with opened(kind, url, **PATIENT) as client:
            for opcode in (Opcode.MULTI, Opcode.GET, Opcode.EXEC, Opcode.ATOMIC):
                lose(balancer, opcode, is_applied=True)
                tx = client.transaction()
                tx.get(key)
                if opcode is not Opcode.ATOMIC:
                    tx.ping()
                assert (await commit(tx))[0] == b"value"
    lose(balancer, Opcode.EXEC, is_applied=True)
    script = f"multi\nget {key}\nexec\n" * 2
    command = [SHELL, "--url", url]
    done = await call(subprocess.run, command, input=script, text=True, capture_output=True)
    assert (done.returncode, done.stdout.count("value")) == (0, 2), done


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
@pytest.mark.parametrize("opcode", [Opcode.ATOMIC, Opcode.EXEC])
async def test_a_transaction_of_reads_needs_no_entry_in_the_log(balancer, key, kind, opcode):
    """So it also works while the cluster takes no writes."""
    async with opened(kind, balancer.url, **PATIENT) as client:
        lose(balancer, opcode, is_applied=True)
        questions = {Opcode.RECOVER, Opcode.RECOVER_AFTER}
        balancer.losses.append((lambda data: begins_with(data, *questions), False))
        tx = client.transaction()
        tx.get(key)
        if opcode is Opcode.EXEC:
            tx.ping()
        assert (await commit(tx))[0] is None
        assert balancer.losses.pop()


@applied
def test_a_script_of_the_shell_goes_on(balancer, key, is_applied):
    for opcode in (Opcode.INCR, Opcode.MULTI, Opcode.DECR, Opcode.EXEC):
        lose(balancer, opcode, is_applied)
    script = f"incr {key}\nmulti\nadd {key} 10\ndecr {key}\nexec\nget {key}\n"
    command = [SHELL, "--url", balancer.url]
    done = subprocess.run(command, input=script, text=True, capture_output=True, check=False)
    assert (done.returncode, done.stdout.splitlines().count("10")) == (0, 2), done


def test_the_shell_stays_with_a_node_that_it_has_paused(cluster):
    leader = settle(cluster)
    ports = {name: port for name, port in cluster.ports.items() if name != leader}
    with closing(Balancer(ports)) as balancer:
        command = [SHELL, "--url", url_of(balancer.address[1])]
        script = "pause replication\nget a\nresume replication\n"
        done = subprocess.run(command, input=script, text=True, capture_output=True, check=False)
        assert "paused" in done.stdout + done.stderr
        assert balancer.latest == next(iter(ports))
    settle(cluster)


@kinds
async def test_a_write_counts_once_while_the_clock_of_its_client_stands_still(
    balancer, key, kind, monkeypatch
):
    monkeypatch.setattr(time, "clock_gettime", lambda _clock: 1000.0)
    async with opened(kind, balancer.url, **PATIENT) as client:
        for count in (1, 2):
            lose(balancer, Opcode.ADD, is_applied=True)
            assert await call(client.incr, key) == count


async def test_a_write_that_has_left_a_small_cache_is_unknown_and_not_repeated(tmp_path):
    ports = {"n1": free_ports(1)[0]}
    with (
        ClusterProcesses(tmp_path, "--replication-outcome-cache-bytes=1", ports=ports) as cluster,
        closing(Balancer(ports)) as balancer,
    ):
        cluster.wait_for_leader()
        async with await connect(url_of(balancer.address[1]), **PATIENT) as client:
            assert await client.incr("k") == 1
            # At the reply, so the write is certainly applied.
            balancer.losses.append((lambda data: data.endswith((2).to_bytes(8) + b"\0"), False))
            with pytest.raises(OutcomeUnknownError) as raised:
                await client.incr("k")
            assert "--replication-outcome-cache-bytes" in str(raised.value.__cause__)
            assert await client.get("k") == b"2"


def lose_replies_behind(balancer, cluster, key) -> None:
    """Break the connection at its first reply, once the key is written."""

    def is_written(data: bytes) -> bool:
        if key.encode() in data:
            return False
        with cluster.admin(cluster.wait_for_leader()) as admin:
            while admin.ask(vtp.Get(key.encode())) == vtp.NotFound():
                pass
        return True

    balancer.losses.append((is_written, False))


@kinds
async def test_reads_ahead_of_a_lost_write_have_their_results(balancer, key, kind):
    async with opened(kind, balancer.url, **PATIENT) as client:
        count = await call(client.dbsize)
        pipe = client.pipeline()
        pipe.dbsize(), pipe.get(key), pipe.set(key, "1"), pipe.get(key)
        # The reply to the listing has left before the write is begun.
        balancer.losses.append((lambda data: data.endswith(b"\0\0\0\x011"), False))
        assert await commit(pipe) == [count, None, None, b"1"]


@kinds
@pytest.mark.parametrize("read", ["listing", "leading read"])
async def test_a_write_waits_for_the_reply_to_a_read_that_the_log_would_lack(
    balancer, key, kind, read
):
    async with opened(kind, balancer.url, **PATIENT) as client:
        await call(client.incr, "earlier")
        pipe, packets = client.pipeline(), []
        if read == "listing":
            pipe.incr("earlier"), pipe.dbsize()
        else:
            pipe.get("earlier")
        pipe.set(key, "v")
        balancer.losses.append((packets.append, False))
        await commit(pipe)
        balancer.losses.clear()
    # A reply lies between the first request and the write.
    assert next(at for at, data in enumerate(packets) if key.encode() in data) >= 2


@kinds
async def test_a_pipeline_with_an_applied_write_does_not_invite_its_repetition(
    cluster, balancer, key, kind
):
    async with opened(kind, balancer.url, **PATIENT) as client:
        await call(client.incr, "earlier")
        pipe = client.pipeline()
        refused, applied = pipe.set("k" * 2000, ""), pipe.incr(key)
        lose_replies_behind(balancer, cluster, key)
        with pytest.raises(OutcomeUnknownError, match="executed in part") as raised:
            await commit(pipe)
        assert not raised.value.retryable
        assert applied.result() == 1
        with pytest.raises(NotSentError):
            refused.result()


async def deliver_delayed(balancer) -> None:
    """Let the delayed request reach its node; return when that has answered."""
    node, request = balancer.delayed.pop()
    balancer.losses.append((lambda reply: request[15:OPCODE_AT] in reply, False))
    node.sendall(request)
    await until(lambda: asyncio.sleep(0, not balancer.losses))


@kinds
@pytest.mark.parametrize("opcode", [Opcode.SET, Opcode.ATOMIC, Opcode.EXEC])
async def test_a_write_that_timed_out_cannot_follow_the_next_write(balancer, key, kind, opcode):
    options = {"call_timeout_seconds": 2.0, "late_reply_seconds": 0.001}
    async with opened(kind, balancer.url, **options) as client:
        lose(balancer, opcode, is_applied=None)
        batch = client.pipeline() if opcode is Opcode.SET else client.transaction()
        batch.set(key, "old")
        if opcode is Opcode.EXEC:
            batch.ping()
        with pytest.raises(CallTimeoutError):
            await commit(batch)

        async def has_written() -> bool:
            try:
                await call(client.set, key, "new")
            except (NotSentError, OutcomeUnknownError):
                return False
            return True

        await until(has_written)
        await deliver_delayed(balancer)
        assert await call(client.get, key) == b"new"


async def test_a_cancelled_write_cannot_follow_a_write_on_another_connection(balancer, key):
    async with Pool(balancer.url, **PATIENT) as pool, pool.acquire() as other:
        lose(balancer, Opcode.SET, is_applied=None)
        write = asyncio.create_task(pool.set(key, "old"))
        await until(lambda: asyncio.sleep(0, not balancer.losses))
        write.cancel()
        await asyncio.wait([write])
        await other.set(key, "new")
        await deliver_delayed(balancer)
        assert await other.get(key) == b"new"


async def test_a_cancelled_write_that_is_answered_costs_its_pool_no_connection(
    balancer, key, monkeypatch
):
    monkeypatch.setattr("vaylix_client._aio.link.OTHER_REPLY_SECONDS", 600)
    async with Pool(balancer.url, **PATIENT) as pool, pool.acquire() as first:
        async with pool.acquire() as second:
            await first.incr(key), await second.incr(key)
            latest = balancer.latest
            write = asyncio.create_task(first.incr(key))
            await asyncio.sleep(0)
            # Behind the turn of the loop that sends it.
            asyncio.get_running_loop().call_soon(write.cancel)
            await asyncio.wait([write])
            assert await second.incr(key) == 4
        assert await first.incr(key) == 5
        assert balancer.latest == latest


async def test_an_idle_connection_recovers_at_nodes_that_have_restarted(cluster, key, monkeypatch):
    leader = settle(cluster)
    monkeypatch.setattr("vaylix_client._connection.origin.POSITION_SECONDS", 0.1)
    followers = {name: port for name, port in cluster.ports.items() if name != leader}
    with closing(Balancer({leader: cluster.ports[leader]} | followers)) as balancer:
        async with await connect(url_of(balancer.address[1]), **PATIENT) as client:
            assert await client.incr(key) == 1
            name = next(iter(followers))
            with cluster.admin(name) as admin:
                assert admin.ask(vtp.Save()) == vtp.Ok()
            cluster.nodes[name].stop()
            cluster.start(name)
            cluster.wait_until_current(name)
            lose(balancer, Opcode.ADD, is_applied=False)
            assert await client.incr(key) == 2
            assert balancer.latest == name, "the node that has restarted could not tell"


async def test_a_node_without_a_majority_answers_probes_and_its_refusals_stay_certain(tmp_path):
    with serving_cluster(tmp_path, "--replication-ack-timeout-ms=2000") as cluster:
        leader = cluster.wait_for_leader()
        url, others = url_of(cluster.ports[leader]), cluster.nodes.keys() - {leader}
        async with await connect(url, connect_timeout_seconds=2) as shared:
            for name in others:
                cluster.nodes[name].signal(signal.SIGSTOP)
            write = asyncio.create_task(shared.set("k", "v"))
            await asyncio.sleep(0)
            assert await shared.ping() == "PONG"
            with pytest.raises(UnconfirmedError):
                await write
            with pytest.raises(NotLeaderError, match="not executed"):
                await shared.set("k", "next")
        for name in others:
            cluster.nodes[name].kill()

        async def has_no_leader() -> bool:
            return cluster.health(leader)["leader_node_id"] == "none"

        async def is_refused(kind) -> None:
            # Time for one refusal, and not for two.
            async with opened(kind, url, call_timeout_seconds=3.9) as client:
                with pytest.raises(NotLeaderError, match="not executed"):
                    await call(client.incr, "k")

        await until(has_no_leader)
        await asyncio.gather(is_refused("asyncio"), is_refused("blocking"))


async def test_a_read_and_the_shell_leave_a_follower_that_is_cut_off(tmp_path):
    # Neither may wait for the refusal of that node.
    with serving_cluster(tmp_path, "--replication-ack-timeout-ms=600000") as cluster:
        leader = cluster.wait_for_leader()
        ports = {name: port for name, port in cluster.ports.items() if name != leader}
        name = next(iter(ports))

        async def has_no_leader() -> bool:
            return cluster.health(name)["leader_node_id"] == "none"

        with closing(Balancer(ports)) as balancer:
            async with await connect(url_of(balancer.address[1]), **PATIENT) as client:
                cluster.links.cut((name, "in"), (name, "out"))
                await until(has_no_leader)
                command = [SHELL, "--url", url_of(ports[name], cluster.ports[leader]), "incr", "k"]
                await asyncio.to_thread(subprocess.run, command, check=True, timeout=60)
                assert await client.get("k") == b"1"
        cluster.nodes[name].kill()


@pytest.mark.parametrize("shows_kinds", [False, True])
def test_a_forwarded_or_recovered_conflict_shows_the_value_of_a_hash_only_with_kinds(
    cluster, balancer, key, shows_kinds
):
    value = encode_hash({b"f": b"v"})
    for url in (*map(url_of, cluster.ports.values()), balancer.url):
        with blocking.connect(url, kinds=shows_kinds, **PATIENT) as client:
            client.set(key, "text")
            stale = client.read(key)
            client.set_typed(key, value, KIND)
            if url == balancer.url:
                lose(balancer, Opcode.ATOMIC, is_applied=True)
            with pytest.raises(ConflictError) as raised, client.transaction() as tx:
                tx.check(stale), tx.delete(key)
            (item,) = raised.value.items
            assert (item.exists, item.kind) == (True, KIND)
            with nullcontext() if shows_kinds else pytest.raises(WrongKindError):
                assert item.value == value
            assert item == client.read(key)
            with pytest.raises(WrongKindError):
                client.incr(key)
            with pytest.raises(WrongKindError):
                client.update(key, lambda _: "text")
