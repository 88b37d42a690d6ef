"""Forwarding with the real driver in simulated clusters: random faults, and rare orders of events.

`VAYLIX_CLUSTER_SEEDS=500` tries more seeds.
"""

from __future__ import annotations

import asyncio
import os

import pytest

from support.simulated_cluster import simulate
from support.simulated_forwarding import Connection, Serving, codes, now, served
from vaylix_node.internal.network.stream import encode_frame
from vaylix_protocol import FRAME_BYTES_MAX
from vaylix_replication.messages import Append, ReadIndex
from vaylix_server.cluster.forwarding import receiver, sender
from vaylix_server.cluster.messages import FORWARD_BYTES_MAX, Forward, ForwardReply
from vaylix_server.write import gather
from vaylix_storage import Answer, FailureCode
from vaylix_storage.commands import Bounded, ExecEach, Get, GetDel, Incr, MGet, Set

MIB = 1024 * 1024


@pytest.mark.parametrize("seed", range(int(os.environ.get("VAYLIX_CLUSTER_SEEDS", "4"))))
@pytest.mark.long
def test_histories_on_all_nodes_are_linearizable_and_each_write_happens_at_most_once(seed) -> None:
    async def scenario(world):
        world.serving = serving = Serving(world)
        async with asyncio.TaskGroup() as tasks:
            for number in range(5):
                tasks.create_task(serving.client(number))
            tasks.create_task(world.client(0))
            tasks.create_task(world.clocks.watch_lifetimes(0))
            tasks.create_task(world.inject_faults())
            tasks.create_task(world.disks.inject())
            tasks.create_task(world.pause_and_report())
            await asyncio.sleep(30)
            await world.heal()
        await world.heal()
        world.check()
        serving.check()
        await asyncio.sleep(6)
        assert not any(node.metrics.forward_queue for node in world.members)

    counts = simulate(scenario, seed=seed, count=3 if seed % 3 else 5).serving.counts
    # Among many seeds some keep the cluster unavailable most of the time.
    if seed < 4:
        assert min(counts["follower", "read"], counts["follower", "write"]) > 50, counts


def batches(serving) -> list[Forward]:
    return [each for each in serving.sent if isinstance(each, Forward) and each.runs]


def first_of(is_wanted):
    """Return a filter for the first such message, and a list that gets it."""
    found = []

    def matches(_name, message) -> bool:
        if found or not is_wanted(message):
            return False
        found.append(message)
        return True

    return matches, found


def has_runs(message) -> bool:
    return isinstance(message, Forward) and bool(message.runs)


def test_a_turn_makes_one_batch_and_one_read_index_request_and_waits_for_no_heartbeat() -> None:
    async def scenario(world, serving, _leader, follower, _third):
        requests = []
        world.drops = lambda _, message: isinstance(message, ReadIndex) and requests.append(message)
        began = now()
        writes = [Connection(follower).ask(Incr(b"k")) for _ in range(50)]
        assert codes(*await asyncio.gather(*writes)) == list(range(1, 51))
        assert follower.machine.keyspace.get(b"k", 0) == b"50"
        reads = [Connection(follower).ask(Get(b"k")) for _ in range(50)]
        assert codes(*await asyncio.gather(*reads)) == [b"50"] * 50
        assert (len(batches(serving)), len(requests)) == (1, 1)
        assert now() - began < 0.1

    served(scenario)


def test_the_reply_waits_until_the_follower_has_applied_the_write() -> None:
    async def scenario(world, _serving, leader, follower, _third):
        world.drops = lambda name, message: name == follower.name and isinstance(message, Append)
        write = Connection(follower).ask(Incr(b"k"))
        await asyncio.sleep(1)
        assert (leader.machine.keyspace.get(b"k", 0), write.done()) == (b"1", False)
        world.drops = lambda _name, _message: False
        assert await write == [1]
        assert follower.machine.keyspace.get(b"k", 0) == b"1"

    served(scenario)


def test_a_follower_that_lags_too_long_acknowledges_a_write_but_reads_nothing_behind_it() -> None:
    async def scenario(world, serving, leader, follower, _third):
        world.drops = lambda name, message: name == follower.name and isinstance(message, Append)
        serving.refuses = lambda name, _: name == leader.name
        connection = Connection(follower)
        answers = [connection.ask(Incr(b"k")), connection.ask(Get(b"k"))]
        # The read has its read index before the write is sent.
        await asyncio.sleep(0.05)
        serving.refuses = lambda _name, _message: False
        assert codes(*await asyncio.gather(*answers)) == [1, "SRV-037"]

    served(scenario)


def test_results_wait_for_the_ack_mode_of_the_leader() -> None:
    async def scenario(world, _serving, _leader, follower, third):
        world.drops = lambda name, message: name == third.name and isinstance(message, Append)
        write = Connection(follower).ask(Incr(b"k"))
        await asyncio.sleep(1)
        assert (follower.machine.keyspace.get(b"k", 0), write.done()) == (b"1", False)
        world.drops = lambda _name, _message: False
        assert await write == [1]

    served(scenario, ack_mode="all")


@pytest.mark.parametrize("is_followed", [False, True])
def test_a_lost_batch_skips_no_write_and_has_no_effect_if_it_arrives_after_all(is_followed) -> None:
    async def scenario(_world, serving, leader, follower, _third):
        connection = Connection(follower)
        serving.drops, lost = first_of(has_runs)
        writes = [connection.ask(Incr(b"k"))]
        await asyncio.sleep(0.001)
        if is_followed:
            writes.append(connection.ask(Incr(b"k")))
        assert codes(*await asyncio.gather(*writes)) == [1, 2][: len(writes)]
        serving.deliver(follower.name, leader.name, lost[0])
        assert await connection.ask(Incr(b"k")) == [len(writes) + 1]

    served(scenario)


def test_a_write_whose_reply_is_lost_gets_its_result_from_the_log_and_is_not_sent_again() -> None:
    async def scenario(_world, serving, _leader, follower, _third):
        connection, began = Connection(follower), now()
        serving.drops, _ = first_of(lambda each: isinstance(each, ForwardReply) and each.results)
        assert codes(await connection.ask(Incr(b"k"), Get(b"k"))) == [1, b"1"]
        assert now() - began < 1
        assert await connection.ask(Get(b"k")) == [b"1"]
        assert (len(batches(serving)), follower.metrics.forwards_unknown) == (1, 0)

    served(scenario)


def test_a_batch_is_refused_in_another_term_of_the_same_leader() -> None:
    async def scenario(world, serving, leader, follower, third):
        serving.drops = lambda _name, _message: True
        write = Connection(follower).ask(Incr(b"k"))
        for old, new in ((leader, third), (third, leader)):
            old.driver.transfer_to(new.name)
            await asyncio.sleep(1)
        assert leader.driver.status.is_active_leader
        assert codes(await write) == ["SRV-035"]
        batch = batches(serving)[0]
        serving.deliver(follower.name, leader.name, batch)
        await world.heal()
        assert await leader.ask(Get(b"k")) == [Answer.NOT_FOUND]

    served(scenario)


def test_after_a_crash_of_the_leader_all_requests_go_to_the_next_in_order() -> None:
    async def scenario(_world, serving, leader, follower, _third):
        pipelined, began = Connection(follower), now()
        serving.drops, _ = first_of(has_runs)
        sent = pipelined.ask(Incr(b"sent"))
        await asyncio.sleep(0.001)
        leader.crash()
        behind = [pipelined.ask(Incr(b"sent")), pipelined.ask(Get(b"sent"))]
        others = [Connection(follower).ask(command) for command in (Incr(b"k"), Get(b"other"))]
        assert codes(*await asyncio.gather(sent, *behind, *others)) == [
            1,
            2,
            b"2",
            1,
            Answer.NOT_FOUND,
        ]
        assert now() - began < 10, "they have waited for the ack timeout"

    served(scenario, ack_timeout_seconds=60)


def test_a_write_is_not_sent_after_an_abort_that_its_session_does_not_know_yet() -> None:
    async def scenario(world, serving, leader, follower, _third):
        # If a commit does not suffice for the ack mode, a lost reply aborts the pipeline.
        follower.forwarding.forwarder._sender._commit_suffices = False
        # The first write cannot be answered, and so neither can the second.
        world.drops = lambda name, message: name == follower.name and isinstance(message, Append)
        connection = Connection(follower)
        answers = [connection.ask(Incr(b"first"))]
        await asyncio.sleep(0.3)
        serving.drops, _ = first_of(lambda each: isinstance(each, ForwardReply) and each.results)
        answers.append(connection.ask(Incr(b"unknown")))
        await asyncio.sleep(1)
        answers.append(connection.ask(Incr(b"behind")))
        await asyncio.sleep(0.3)
        world.drops = lambda _name, _message: False
        assert codes(*await asyncio.gather(*answers)) == [1, "SRV-035", "SRV-037"]
        assert await leader.ask(Get(b"behind")) == [Answer.NOT_FOUND]

    served(scenario)


def test_forwarded_writes_do_not_stop_the_sessions_of_the_leader(monkeypatch) -> None:
    async def scenario(_world, serving, leader, follower, _third):
        serving.drops, lost = first_of(has_runs)
        writes = [Connection(follower).ask(Incr(b"k")) for _ in range(5)]
        await asyncio.sleep(0.001)
        leader.forwarding.receiver.receive(follower.name, lost[0])
        own = Connection(leader)
        writes.append(own.ask(Incr(b"k")))
        assert (leader.path._gatherer.command_count, leader.path.is_full) == (6, False)
        writes.append(own.ask(Incr(b"k")))
        assert leader.path.is_full
        assert codes(*await asyncio.gather(*writes)) == list(range(1, 8))

    monkeypatch.setattr(gather, "GATHERED_COMMANDS_MAX", 2)
    served(scenario)


def test_a_deposed_leader_passes_on_what_it_has_not_committed() -> None:
    async def scenario(world, _serving, leader, follower, third):
        world.cut = {
            way
            for node in (follower, third)
            for way in ((leader.name, node.name), (node.name, leader.name))
        }
        connection = Connection(leader)
        answers = []
        for command in (Incr(b"k"), Get(b"k"), Incr(b"k"), Get(b"k")):
            answers.append(connection.ask(command))
            await asyncio.sleep(3)
        assert await Connection(follower).ask(Set(b"k", b"10")) == [Answer.OK]
        world.cut = set()
        assert codes(*await asyncio.gather(*answers)) == [11, b"11", 12, b"12"]

    served(scenario, ack_timeout_seconds=60)


def test_a_deposed_leader_passes_on_no_write_behind_one_that_has_timed_out() -> None:
    async def scenario(world, _serving, leader, follower, third):
        world.drops = lambda _, message: isinstance(message, Append)
        connection = Connection(leader)
        first = connection.ask(Incr(b"first"))
        await asyncio.sleep(29)
        behind = connection.ask(Incr(b"behind"))
        assert codes(await first) == ["SRV-035"]
        world.cut = {(leader.name, node.name) for node in (follower, third)}
        await asyncio.sleep(1)
        world.drops = lambda _name, _message: False
        await asyncio.sleep(10)
        assert await Connection(follower).ask(Get(b"first")) == [Answer.NOT_FOUND]
        world.cut = set()
        assert codes(await behind) == ["SRV-037"]
        assert await connection.ask(Get(b"behind")) == [Answer.NOT_FOUND]

    served(scenario, ack_timeout_seconds=30)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(2))
def test_no_client_of_any_node_sees_an_error_when_leadership_is_transferred(seed) -> None:
    async def scenario(_world, _serving, *nodes):
        async def count(node) -> None:
            connection, key, total = Connection(node), node.name.encode(), 0
            while now() < end:
                runs = [(Incr(key), Get(key)), (Get(key),), (Incr(key),)]
                found = codes(*await asyncio.gather(*(connection.ask(*run) for run in runs)))
                assert found == [total + 1, *[b"%d" % (total + 1)] * 2, total + 2]
                total += 2

        end = now() + 2
        clients = asyncio.gather(*map(count, nodes))
        for old, new in zip(nodes, (*nodes[1:], nodes[0]), strict=True):
            await asyncio.sleep(0.5)
            old.driver.transfer_to(new.name)
        await clients

    served(scenario, seed=seed)


def test_without_a_majority_every_request_gets_an_error_after_the_ack_timeout() -> None:
    async def scenario(_world, _serving, leader, follower, third):
        assert await Connection(follower).ask(Incr(b"k")) == [1]
        leader.crash()
        third.crash()
        began, connection = now(), Connection(follower)
        answers = [connection.ask(command) for command in (Get(b"k"), Incr(b"k"), Get(b"k"))]
        assert codes(*await asyncio.gather(*answers)) == ["SRV-037"] * 3
        assert 5 <= now() - began < 5.5

    served(scenario)


def test_the_timeout_of_a_request_begins_neither_at_a_step_down_nor_behind_another() -> None:
    async def scenario(_world, _serving, leader, follower, third):
        follower.crash()
        third.crash()
        began, connection, answers = now(), Connection(leader), []

        def submit_what_was_held_back() -> None:
            if len(answers) < 3:
                answers.append(connection.ask(Get(b"k")))

        connection.flush = submit_what_was_held_back
        submit_what_was_held_back()
        assert [codes(await answers[at]) for at in range(3)] == [["SRV-037"]] * 3
        assert 5 <= now() - began < 5.5

    served(scenario)


@pytest.mark.parametrize(
    ("module", "bound"),
    [
        (sender, "WINDOW_RUNS"),
        (sender, "WINDOW_BYTES"),
        (receiver, "PENDING_RUNS_MAX"),
        (receiver, "PENDING_BYTES_MAX"),
    ],
)
def test_runs_beyond_a_bound_wait_on_the_follower(monkeypatch, module, bound) -> None:
    async def scenario(world, _serving, leader, follower, _third):
        world.drops = lambda _, message: isinstance(message, Append)
        connection = Connection(follower)
        writes = [connection.ask(Incr(b"k")) for _ in range(5)]
        await asyncio.sleep(0.5)
        assert leader.metrics.forwards_received == 1
        world.drops = lambda _name, _message: False
        assert codes(*await asyncio.gather(*writes)) == [1, 2, 3, 4, 5]

    monkeypatch.setattr(module, bound, 1)
    served(scenario)


def test_a_leader_that_forgets_a_follower_applies_nothing_twice(monkeypatch) -> None:
    async def scenario(world, _serving, leader, *followers):
        world.drops = lambda _, message: isinstance(message, Append)
        writes = [Connection(follower).ask(Incr(follower.name.encode())) for follower in followers]
        await asyncio.sleep(0.5)
        assert len(leader.forwarding.receiver._streams) == 1
        world.drops = lambda _name, _message: False
        await world.heal()
        assert set(codes(*await asyncio.gather(*writes))) <= {1, "SRV-035"}
        for follower in followers:
            assert await Connection(follower).ask(Incr(follower.name.encode())) == [2]

    monkeypatch.setattr(receiver, "SOURCES_MAX", 1)
    served(scenario)


def test_results_wait_for_a_full_link_until_the_ack_timeout() -> None:
    async def scenario(_world, serving, leader, follower, _third):
        for seconds, expected in ((1, 1), (6, "SRV-035")):
            serving.refuses = lambda _, message: isinstance(message, ForwardReply)
            write = Connection(follower).ask(Incr(b"k"))
            await asyncio.sleep(seconds)
            assert leader.forwarding.receiver._pending_count == (expected == 1)
            serving.refuses = lambda _name, _message: False
            assert codes(await write) == [expected]

    served(scenario)


@pytest.mark.medium
def test_large_runs_and_results_fit_into_frames_or_get_an_error() -> None:
    async def scenario(_world, serving, _leader, follower, _third):
        connection, value = Connection(follower), bytes(MIB)
        assert await connection.ask(Set(b"k", value)) == [Answer.OK]
        count, too_many = FORWARD_BYTES_MAX // MIB + 2, (b"k",) * (FRAME_BYTES_MAX // MIB + 1)
        _, too_large, *values = await connection.ask(
            Incr(b"n"), MGet(too_many), *[Get(b"k")] * count, GetDel(b"k")
        )
        assert (too_large.code, values) == (FailureCode.REPLY_TOO_LARGE, [value] * (count + 1))
        assert max(len(encode_frame(message)) for message in serving.sent) < 3 * MIB
        assert codes(await connection.ask(*[Set(b"k", value)] * count)) == ["SRV-013"] * count
        assert await connection.ask(Get(b"k")) == [Answer.NOT_FOUND]

    served(scenario)


@pytest.mark.medium
def test_a_transaction_whose_result_cannot_be_forwarded_is_not_called_refused() -> None:
    async def scenario(_world, _serving, _leader, follower, _third):
        connection, text = Connection(follower), b"t" * 1000
        await connection.ask(Set(b"k", bytes(MIB - 4096)), Set(text, b"no number"))
        # Each failure has its key in the encoding, but not in the size of the reply.
        parts = (Incr(b"n"), MGet((b"k",) * 16), *[Incr(text)] * 400)
        assert codes(await connection.ask(Bounded(ExecEach(parts), 16 * MIB))) == ["SRV-035"]
        assert await connection.ask(Get(b"n")) == [b"1"]

    served(scenario)
