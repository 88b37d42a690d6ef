"""READ is linearizable on every node: data, rights and time are those that the leader confirms."""

from __future__ import annotations

import asyncio

import pytest
import uvloop

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, lose_messages, until
from support.simulated_cluster import simulate
from vaylix_node.internal.system import read_barrier
from vaylix_node.internal.system.read_barrier import ReadBarrier
from vaylix_replication.messages import Append, AppendReply, ReadIndex, ReadIndexReply
from vaylix_server.testing import WireClient
from vaylix_server.write.read_barrier import UNCONFIRMED
from vaylix_server.write.read_gate import ReadGate
from vaylix_storage import commands as log

READ = vtp.Read((b"k",))
LINEARIZABLE = [READ, vtp.ReadPrefix(b"k"), vtp.Atomic((), (vtp.Get(b"k"),))]


def value_of(reply) -> bytes:
    return reply.results[0].data if isinstance(reply, vtp.AtomicResult) else reply.items[0].value


async def with_revisions(cluster):
    nodes = await cluster.roles()

    async def is_active() -> bool:
        return all(node.server.services.write_path.state_machine_version >= 5 for node in nodes)

    await until(is_active)
    return nodes


@pytest.mark.medium
async def test_followers_and_read_replicas_answer_with_the_latest_write(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, *_ = await with_revisions(cluster)
        await cluster.add("replica", replication_upstream=f"127.0.0.1:{leader.settings.port}")
        nodes = await with_revisions(cluster)
        for number in range(5):
            for node in nodes:
                for command in LINEARIZABLE:
                    value = f"{number} {node.name} {command}".encode()
                    assert await leader.ask(vtp.Set(b"k", value)) == vtp.Ok()
                    assert value_of(await node.ask(command)) == value


@pytest.mark.medium
async def test_pipelined_reads_keep_their_order_and_share_a_confirmation(
    tmp_path, monkeypatch
) -> None:
    async with LocalCluster(tmp_path, follower_mode="redirect") as cluster:
        leader, follower, _ = await with_revisions(cluster)
        assert await leader.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        answers = []
        lose_messages(
            monkeypatch, follower, lambda m: isinstance(m, ReadIndexReply) and answers.append(m)
        )
        replies = await follower.client.ask_all(
            [READ, vtp.Get(b"k"), vtp.Set(b"k", b"w"), vtp.Ping(), *[READ] * 20]
        )
        assert value_of(replies[0]) == b"v"
        assert replies[1] == vtp.Value(b"v")
        assert replies[2].code == "SRV-037"
        assert replies[3] == vtp.Value(b"PONG")
        assert list(map(value_of, replies[4:])) == [b"v"] * 20
        assert 1 <= len(answers) < 10, "the node also asks by itself, to know that it is ready"


@pytest.mark.medium
@pytest.mark.parametrize("missing", [ReadIndexReply, Append])
async def test_a_follower_that_cannot_confirm_refuses_and_still_answers_get(
    tmp_path, monkeypatch, missing
) -> None:
    async with LocalCluster(tmp_path, follower_mode="redirect") as cluster:
        leader, follower, _ = await with_revisions(cluster)
        lose_messages(monkeypatch, follower, lambda message: isinstance(message, missing))
        assert await leader.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        *refusals, other = await follower.client.ask_all([*LINEARIZABLE, vtp.Get(b"other")])
        assert {reply.code for reply in refusals} == {"SRV-037"}
        assert "use another node" in refusals[0].message
        assert other == vtp.NotFound()


@pytest.mark.medium
async def test_a_client_that_asked_for_leader_reads_is_refused_by_a_follower(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, follower, _ = await with_revisions(cluster)
        settings = vtp.ConnectionSettings(
            capabilities=vtp.Capabilities.ALL | vtp.Capabilities.LEADER_READS
        )
        _, client = await asyncio.get_running_loop().create_connection(
            lambda: WireClient(settings), "127.0.0.1", follower.settings.port
        )
        await client.say_hello()
        for reply in await client.ask_all(LINEARIZABLE):
            assert f"the leader is {leader.name}" in reply.message
        client.close()


@pytest.mark.medium
async def test_a_follower_checks_rights_against_the_confirmed_state(tmp_path, monkeypatch) -> None:
    async with LocalCluster(tmp_path, disable_auth=False, follower_mode="redirect") as cluster:
        leader, follower, _ = await with_revisions(cluster)
        grant = ("read", "k*", "readers")
        changes = [
            vtp.CreateUser("ann", "a long password 1"),
            vtp.CreateRole("readers"),
            vtp.GrantPermission(*grant),
            vtp.GrantRole("readers", "ann"),
        ]
        assert await leader.client.ask_all(changes) == [vtp.Ok()] * 4
        assert isinstance(await follower.ask(READ), vtp.Items)
        assert await follower.ask(vtp.Auth("ann", "a long password 1")) == vtp.Ok()
        is_behind = [True]
        lose_messages(monkeypatch, follower, lambda m: is_behind[0] and isinstance(m, Append))
        assert await leader.ask(vtp.RevokePermission(*grant)) == vtp.Ok()
        assert await follower.ask(vtp.Get(b"k")) == vtp.NotFound()
        services = follower.server.services
        services.write_path._read_timeout_seconds = 60.0
        reply = asyncio.ensure_future(follower.ask(READ))
        await until(lambda: asyncio.sleep(0, services.write_path.barrier._waiters))
        is_behind[0] = False
        assert (await reply).code == vtp.ErrorCode.PERMISSION_DENIED.code


async def begin(world):
    await world.heal()
    return sorted(world.nodes.values(), key=lambda node: not node.driver.status.is_active_leader)


def confirm(node) -> asyncio.Future:
    future = asyncio.get_running_loop().create_future()
    node.path.read_barrier(future.set_result)
    return future


async def is_held(node) -> bool:
    now_ms = await confirm(node)
    return node.machine.keyspace.exists(b"lock", now_ms)


def test_no_node_sees_a_key_expire_that_a_write_in_flight_renews() -> None:
    async def scenario(world):
        leader, *_ = nodes = await begin(world)
        await leader.ask(log.Set(b"lock", b"one", log.SetOptions(ttl_ms=500)))
        world.drops = lambda _, message: isinstance(message, AppendReply)
        renewal = leader.ask(log.Expire(b"lock", 30_000))
        await asyncio.sleep(0.8)
        assert not renewal.done()
        assert [await is_held(node) for node in nodes] == [True] * 3
        world.drops = lambda _name, _message: False
        assert await renewal == [True]

    simulate(scenario)


@pytest.mark.parametrize("seed", range(3))
def test_time_never_goes_back_from_one_confirmed_read_to_the_next_on_any_node(seed: int) -> None:
    async def scenario(world):
        leader, *_ = nodes = await begin(world)
        latest_ms = 0
        for _ in range(100):
            leader.ask(log.Set(b"k", world.chance.randbytes(8)))
            await asyncio.sleep(world.chance.expovariate(50))
            now_ms = await confirm(world.chance.choice(nodes))
            assert now_ms >= latest_ms
            latest_ms = now_ms

    simulate(scenario, seed=seed)


def test_an_idle_follower_reads_as_of_the_present() -> None:
    async def scenario(world):
        leader, follower, _ = await begin(world)
        for _ in range(10):
            await leader.ask(log.Set(b"lock", world.chance.randbytes(8), log.SetOptions(ttl_ms=5)))
            await asyncio.sleep(0.01)
            assert not await is_held(follower)

    simulate(scenario)


def test_callers_of_one_turn_share_a_request_and_requests_are_bounded(monkeypatch) -> None:
    monkeypatch.setattr(read_barrier, "REQUESTS_MAX", 2)

    async def scenario(world):
        _, follower, _ = await begin(world)
        requests = set()

        def drops(_name, message) -> bool:
            if isinstance(message, ReadIndex):
                requests.add(message.question)
            return isinstance(message, ReadIndex) and len(requests) <= lost_count

        world.drops, lost_count = drops, 0
        assert len(set(await asyncio.gather(*(confirm(follower) for _ in range(50))))) == 1
        assert len(requests) == 1
        lost_count, waiting = 100, []
        for _ in range(5):
            waiting.append(confirm(follower))
            await asyncio.sleep(0.1)
        assert len(requests) == 3
        assert (await waiting[0]).code == "SRV-037"
        await asyncio.gather(*waiting)

    simulate(scenario)


def test_a_later_confirmation_answers_those_whose_request_was_lost() -> None:
    async def scenario(world):
        _, follower, _ = await begin(world)
        world.drops = lambda _, message: isinstance(message, ReadIndex)
        first = confirm(follower)
        await asyncio.sleep(0.1)
        world.drops = lambda _name, _message: False
        assert await confirm(follower) == await first

    simulate(scenario)


def test_a_leader_that_is_cut_off_confirms_nothing() -> None:
    async def scenario(world):
        leader, *_ = await begin(world)
        world.drops = lambda name, _message: name == leader.name
        assert (await confirm(leader)).code == "SRV-037"

    simulate(scenario)


def test_a_deadline_that_is_less_than_a_millisecond_away_refuses_the_read_on_uvloop() -> None:
    async def scenario():
        answers = asyncio.Queue()
        barrier = ReadBarrier(ReadGate(), lambda _done: True, UNCONFIRMED)
        barrier.wait(answers.put_nowait, timeout_seconds=0.0001)
        return await asyncio.wait_for(answers.get(), 10)

    assert uvloop.run(scenario()).code == "SRV-037"


def test_each_caller_has_its_own_timeout_and_only_one_that_retries_outlasts_a_failure() -> None:
    async def scenario(_world):
        requests, answers = [], asyncio.Queue()
        barrier = ReadBarrier(ReadGate(), lambda done: requests.append(done) or True, UNCONFIRMED)
        for name, seconds, retry in (("long", 9, True), ("brief", 1, True), ("once", 9, False)):
            barrier.wait(
                lambda answer, name=name: answers.put_nowait((name, isinstance(answer, int))),
                timeout_seconds=seconds,
                retry=retry,
            )
        assert await answers.get() == ("brief", False)
        requests.pop()(None)
        assert await answers.get() == ("once", False)
        barrier.retry_now()
        await asyncio.sleep(0)
        requests.pop()(5)
        assert await answers.get() == ("long", True)
        assert not requests

    simulate(scenario)
