"""A node that wins an election while it is in maintenance hands over to a voter that serves."""

import asyncio

import pytest

import vaylix_protocol as vtp
from support.local_cluster import QUICK, LocalCluster, until
from support.remedies import send
from vaylix_client import connect
from vaylix_client.errors import MaintenanceModeError

pytestmark = pytest.mark.medium

SET = vtp.Set(b"k", b"v")
ELECTION_SECONDS = QUICK.replication_election_timeout_max_ms / 1000


async def elect_among_nodes_in_maintenance(cluster):
    """Return the stopped leader, its successor and the other node."""
    former, *others = await cluster.roles()

    async def report_to_each_other(*, is_unready) -> bool:
        reports = [
            node.server.services.cluster._reports.recent().get(sender.name)
            for node, sender in (others, others[::-1])
        ]
        return all(report is not None and report.is_unready == is_unready for report in reports)

    await until(lambda: report_to_each_other(is_unready=False))
    for node in others:
        assert await send(node, "MAINTENANCE ON") == vtp.Ok()
    # A node reports at its next tick. Until then, the successor would hand over to it.
    await until(lambda: report_to_each_other(is_unready=True))
    await former.stop()
    return former, *await cluster.roles()


async def keeps_leading(node) -> bool:
    term = (await node.health())["current_term"]
    await asyncio.sleep(ELECTION_SECONDS)
    health = await node.health()
    return (health["role"], health["current_term"]) == ("leader", term)


async def test_the_only_complete_log_wins_and_hands_over(tmp_path):
    async with LocalCluster(tmp_path) as cluster:
        leader, serviced, behind = await cluster.roles()
        assert await send(serviced, "MAINTENANCE ON") == vtp.Ok()
        await behind.stop()
        assert await leader.ask(SET) == vtp.Ok()
        await leader.stop()
        await behind.start()
        async with asyncio.timeout(20):
            await behind.wait_for(role="leader", ready="true")
        assert await behind.ask(vtp.Get(b"k")) == vtp.Value(b"v")
        assert await behind.ask(SET) == vtp.Ok()


@pytest.mark.parametrize("how", ["returns", "ends its maintenance"])
async def test_it_leads_until_another_voter_is_ready(tmp_path, how):
    async with LocalCluster(tmp_path) as cluster:
        former, elected, other = await elect_among_nodes_in_maintenance(cluster)
        assert await keeps_leading(elected)
        ready = former if how == "returns" else other
        await (former.start() if how == "returns" else send(other, "MAINTENANCE OFF"))
        async with asyncio.timeout(20):
            await ready.wait_for(role="leader", ready="true")
        assert await ready.ask(SET) == vtp.Ok()


async def test_maintenance_that_begins_at_the_leader_stops_the_writes(tmp_path):
    async with LocalCluster(tmp_path) as cluster:
        former, elected, _ = await elect_among_nodes_in_maintenance(cluster)
        again = [vtp.MaintenanceOff(), vtp.MaintenanceOn()]
        assert await elected.client.ask_all(again) == [vtp.Ok()] * 2
        await former.start()
        await former.wait_for(ready="true")
        assert await keeps_leading(elected)
        assert (await elected.ask(SET)).code == "SRV-033"


async def test_a_node_that_an_operator_promotes_in_maintenance_stays_the_leader(tmp_path):
    async with LocalCluster(tmp_path) as cluster:
        _, chosen, _ = await cluster.roles()
        for command in ("MAINTENANCE ON", "PROMOTE FOLLOWER"):
            assert await send(chosen, command) == vtp.Ok()
        await cluster.roles()
        assert await keeps_leading(chosen)


@pytest.mark.parametrize("mode", ["redirect", "serve"])
async def test_a_client_that_follows_the_leader_leaves_a_former_one_in_maintenance(tmp_path, mode):
    async with LocalCluster(tmp_path, follower_mode=mode) as cluster:
        former, successor, _ = await cluster.roles()
        hosts = ",".join(f"127.0.0.1:{node.settings.port}" for node in cluster.nodes)
        async with await connect(f"vaylix://{hosts}") as client:
            assert await send(former, "MAINTENANCE ON") == vtp.Ok()
            with pytest.raises(MaintenanceModeError):
                await client.incr("count")
            assert await send(successor, "PROMOTE FOLLOWER") == vtp.Ok()
            await cluster.roles()
            assert await client.incr("count") == 1
        assert (await former.ask(SET)).code == "SRV-033"
