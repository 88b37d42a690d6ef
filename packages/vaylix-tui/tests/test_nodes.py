"""Polling and commands against servers that misbehave."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import asynccontextmanager

import pytest
import trustme

import vaylix_protocol as vtp
from support.tls_closes import single_tls_closes  # noqa: F401
from vaylix_client.errors import ClientError
from vaylix_client.testing import Fault, ToyServer
from vaylix_protocol import ErrorCode, error_reply
from vaylix_tui.facts.verdict import assess
from vaylix_tui.nodes.access import Access, Login
from vaylix_tui.nodes.fleet import Fleet
from vaylix_tui.nodes.runner import Runner
from vaylix_tui.testing import NAMES, ToyCluster, entries


@asynccontextmanager
async def watching(*addresses, password="ada", tls=None, **options):
    """Watch nodes; `until(condition)` waits for facts."""
    updated = asyncio.Event()
    access = Access(login=Login("ada", password), options={"ssl": tls} if tls else {})
    fleet = Fleet(access, addresses, tell=updated.set, **options)
    fleet.start()

    async def until(condition):
        async with asyncio.timeout(20):
            while not condition(fleet.look()):
                updated.clear()
                await updated.wait()
        return fleet.cluster

    fleet.until = until
    try:
        yield fleet
    finally:
        await fleet.stop()


def logins(server):
    return [each for each in server.received if isinstance(each, vtp.Auth)]


async def test_all_members_are_discovered_from_one_address():
    async with ToyCluster() as toys, watching(toys.addresses["node-2"]) as fleet:
        facts = await fleet.until(lambda cluster: len(cluster.answering) == 3)
        assert [node.name for node in facts.nodes] == list(NAMES)
        assert assess(facts).headline == "All 3 nodes are healthy"
        assert fleet.rights.allow("admin")
        assert "connected to 3 nodes; leader node-1, term 7" in {
            line.text for line in fleet.journal.lines
        }


async def test_discovery_can_be_turned_off_and_addresses_overridden():
    async with ToyCluster() as toys:
        real = toys.addresses
        for name in NAMES:
            toys.nodes[name].replies[vtp.ShowReplication] = vtp.Entries(
                tuple(
                    (key, b"127.0.0.9:0" if key.endswith(b"_addr") else value)
                    for key, value in toys.nodes[name].replies[vtp.ShowReplication].pairs
                )
            )
        async with watching(real["node-1"], finds_members=False) as fleet:
            await fleet.until(lambda cluster: cluster.answering)
            assert len(fleet.look().nodes) == 1
        async with watching(real["node-1"], places=real) as fleet:
            await fleet.until(lambda cluster: len(cluster.answering) == 3)


async def test_a_refused_login_is_tried_once_in_all_until_somebody_logs_in():
    async with ToyCluster() as toys, watching(*toys.addresses.values(), password="old") as fleet:
        facts = await fleet.until(lambda cluster: all(node.is_asked for node in cluster.nodes))
        assert assess(facts).headline.startswith("LOGIN REFUSED as ada: ")
        fleet.wake()
        await fleet.until(lambda cluster: all(node.is_asked for node in cluster.nodes))
        assert sum(len(logins(server)) for server in toys.nodes.values()) == 1
        fleet.log_in(Access(login=Login("ada", "ada")))
        await fleet.until(lambda cluster: len(cluster.answering) == 3)


async def test_a_node_that_hangs_and_one_that_is_down_do_not_hold_up_the_third():
    async with ToyCluster() as toys, watching(*toys.addresses.values()) as fleet:
        await fleet.until(lambda cluster: len(cluster.answering) == 3)
        toys.nodes["node-3"].faults[vtp.Health] = Fault.HOLD
        await toys.nodes["node-2"].stop()
        asked = len(toys.nodes["node-1"].received)
        # A poll that the stop interrupts says "connection lost", and a dial has no retry time.
        facts = await fleet.until(
            lambda cluster: (
                [node.failure for node in cluster.nodes]
                == [None, "connection refused", "timed out"]
                and cluster.find("node-2").retry_seconds is not None
            )
        )
        assert [node.name for node in facts.answering] == ["node-1"]
        assert len(toys.nodes["node-1"].received) > asked
        toys.nodes["node-3"].release()
        await toys.nodes["node-2"].start()
        fleet.wake()
        await fleet.until(lambda cluster: len(cluster.answering) == 3)


async def test_what_a_server_refuses_is_not_asked_again():
    async with ToyServer(user="ada", password="ada") as server:
        server.replies |= {
            vtp.Health: vtp.Entries(((b"role", b"leader"), (b"ready", b"true"))),
            vtp.Metrics: error_reply(ErrorCode.PERMISSION_DENIED),
            vtp.ShowReplication: error_reply(ErrorCode.PERMISSION_DENIED),
        }
        async with watching(f"127.0.0.1:{server.port}") as fleet:
            facts = await fleet.until(lambda cluster: cluster.answering)
            assert "without the monitor permission" in assess(facts).consequence
            count = len(server.received)
            fleet.wake()
            await server.arrival(count + 1)
            assert server.received[count:] == [vtp.Health()]


async def test_pausing_freezes_the_facts_until_polling_resumes():
    async with ToyCluster() as toys, watching(*toys.addresses.values()) as fleet:
        await fleet.until(lambda cluster: len(cluster.answering) == 3)
        fleet.pause()
        age = fleet.look().nodes[0].age_seconds
        assert fleet.look().nodes[0].age_seconds == age
        assert fleet.paused_at is not None
        fleet.pause()
        assert fleet.paused_at is None
        assert fleet.look().nodes[0].age_seconds > age


async def test_actions_have_a_connection_of_their_own_and_are_not_repeated():
    async with ToyServer(user="ada", password="ada") as server:
        access = Access(login=Login("ada", "ada"))
        runner, address = Runner(lambda: access), f"127.0.0.1:{server.port}"
        async with watching(address) as fleet:
            await fleet.until(lambda cluster: cluster.nodes[0].is_asked)
            connections = server.connection_count
            assert await runner.run(address, vtp.Set(b"k", b"v")) == vtp.Ok()
            assert await runner.run(address, vtp.Get(b"k")) == vtp.Value(b"v")
            assert server.connection_count == connections + 1
            assert await runner.run_as_one(address, [vtp.Incr(b"n"), vtp.Get(b"k")]) == [
                vtp.Integer(1),
                vtp.Value(b"v"),
            ]
            missing = await runner.run(address, vtp.PromoteFollower())
            assert isinstance(missing, vtp.ErrorReply)
            await runner.close()


async def test_repeated_commands_do_not_retry_a_refused_login():
    async with ToyServer(user="ada", password="ada") as server:
        access = Access(login=Login("ada", "ada"))
        runner, address = Runner(lambda: access), f"127.0.0.1:{server.port}"
        await runner.run(address, vtp.DbSize())
        server.credentials = ("ada", "new")
        server.received.clear()
        server.disconnect()
        for _ in range(6):
            with pytest.raises(ClientError):
                await runner.run(address, vtp.DbSize())
        # The read that finds the connection lost is repeated once by the client.
        assert len(logins(server)) <= 2
        await runner.close()


async def test_a_removed_member_is_dropped_although_it_is_a_seed_address():
    async with ToyCluster() as toys, watching(toys.addresses["node-3"]) as fleet:
        await fleet.until(lambda cluster: len(cluster.answering) == 3)
        replies = toys.nodes["node-1"].replies
        left = (pair for pair in replies[vtp.ShowReplication].pairs if b"node-3" not in pair[0])
        replies[vtp.ShowReplication] = vtp.Entries(tuple(left))
        await toys.nodes["node-3"].stop()
        fleet.wake()
        facts = await fleet.until(lambda cluster: len(cluster.members) == 2)
        assert assess(facts).headline == "All 2 nodes are healthy"
        assert "node-3 is no longer a member" in {line.text for line in fleet.journal.lines}


async def test_a_node_that_expects_tls_is_said_to():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    async with ToyServer(tls=context) as server, watching(f"127.0.0.1:{server.port}") as fleet:
        await fleet.until(lambda cluster: "expects TLS" in (cluster.nodes[0].failure or ""))


@pytest.mark.usefixtures("single_tls_closes")
async def test_a_restarted_node_with_tls_answers_again():
    authority, trusting = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(trusting)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    async with (
        ToyServer(user="ada", password="ada", tls=context) as server,
        watching(f"127.0.0.1:{server.port}", tls=trusting) as fleet,
    ):
        await fleet.until(lambda cluster: cluster.answering)
        await server.stop()
        fleet.wake()
        await fleet.until(lambda cluster: cluster.nodes[0].failure)
        await server.start()
        fleet.wake()
        facts = await fleet.until(lambda cluster: cluster.answering)
        assert facts.nodes[0].failure is None


async def test_errors_and_latency_come_from_successive_replies_to_info():
    async with ToyCluster() as toys, watching(toys.addresses["node-1"]) as fleet:
        fleet.change_pace(-2)
        await fleet.until(lambda cluster: cluster.nodes[0].info)
        usage = {"usage.error_replies": "9", "usage.latency_us": "1000:0,2000:8,inf:0"}
        toys.nodes["node-1"].replies[vtp.Info] = entries({**fleet.cluster.nodes[0].info, **usage})
        facts = await fleet.until(lambda cluster: cluster.nodes[0].errors_per_second)
        assert facts.nodes[0].p50_ms == 1.5


async def test_what_a_node_counted_while_it_did_not_answer_is_not_shown_as_its_rate():
    async with ToyCluster() as toys, watching(toys.addresses["node-1"]) as fleet:
        fleet.change_pace(-2)
        await fleet.until(lambda cluster: cluster.nodes[0].requests_per_second == 0)
        await toys.nodes["node-1"].stop()
        await fleet.until(lambda cluster: not cluster.nodes[0].answers)
        toys.say("node-1", requests=1_000_000)
        await toys.nodes["node-1"].start()
        fleet.wake()
        facts = await fleet.until(lambda cluster: cluster.nodes[0].answers)
        assert not facts.nodes[0].requests_per_second


async def test_a_node_that_comes_back_as_the_leader_is_polled_without_waiting(monkeypatch):
    monkeypatch.setattr("vaylix_tui.nodes.watcher._BACKOFF_SECONDS", (3600.0,))
    async with ToyCluster() as toys:
        addresses = toys.addresses
        await toys.nodes["node-3"].stop()
        async with watching(*addresses.values()) as fleet:
            await fleet.until(lambda cluster: len(cluster.answering) == 2 and cluster.lost)
            await toys.nodes["node-3"].start()
            for name in NAMES:
                toys.say(name, leader="node-3", term=8)
            await fleet.until(lambda cluster: len(cluster.answering) == 3)
