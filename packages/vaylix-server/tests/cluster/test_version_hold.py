"""--state-machine-version-max. tests/compat has the rollbacks to a real release."""

import asyncio
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from support.local_cluster import QUICK, LocalCluster, LocalNode, until
from support.next_release import NEXT_VERSION as NEWEST
from support.next_release import next_release  # noqa: F401 - a fixture
from vaylix_server.state.machine import SEMANTICS_VERSION as HELD
from vaylix_server.testing import free_ports

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("next_release")]


async def restart(node, hold) -> None:
    await node.stop()
    node.settings = replace(node.settings, state_machine_version_max=hold)
    await node.start()


async def active_version(node) -> int:
    return int((await node.fields(vtp.ShowCluster())).get("state_machine_version", NEWEST))


async def test_a_server_activates_up_to_the_setting_and_lowers_nothing(tmp_path):
    node = LocalNode(replace(QUICK, port=free_ports(1)[0], data_dir=tmp_path / "data"), ())
    for hold, active, line in (
        (HELD, HELD, f"is held back by --state-machine-version-max {HELD}"),
        (NEWEST + 1, NEWEST, "holds nothing back"),
        (HELD, NEWEST, f"cannot lower the active version {NEWEST}"),
    ):
        await restart(node, hold)
        assert await active_version(node) == active
        assert line in node.output.getvalue()
        assert isinstance(await node.ask(vtp.Add(b"n", 1)), vtp.Sum)
    await node.stop()


async def test_one_follower_holds_a_cluster_until_it_restarts_without_the_setting(tmp_path):
    async with LocalCluster(tmp_path, count=1, state_machine_version_max=HELD) as cluster:
        (leader,) = await cluster.roles()
        replica = await cluster.add("replica", replication_upstream=leader.settings.own_address)
        await cluster.roles()
        await restart(leader, None)
        await cluster.roles()
        await replica.wait_for(current_term=(await leader.health())["current_term"])
        # A leader tries to activate at each tick of 50 ms.
        await asyncio.sleep(0.3)
        assert await leader.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        assert await active_version(leader) == HELD
        await restart(replica, None)
        await leader.wait_for_line(f"state machine version {NEWEST} is active now")


async def test_a_node_with_a_setting_below_the_active_version_joins_restarts_and_leads(tmp_path):
    async def votes():
        return (await leader.fields(vtp.ShowCluster()))["member.late.voter"] == "true"

    async with LocalCluster(tmp_path, count=1) as cluster:
        (leader,) = await cluster.roles()
        late = await cluster.add("late", state_machine_version_max=HELD)
        assert await leader.ask(vtp.ClusterJoin("late", late.settings.own_address)) == vtp.Ok()
        await until(votes)
        await restart(late, HELD)
        assert f"cannot lower the active version {NEWEST}" in late.output.getvalue()
        if (await cluster.roles())[0] is not late:
            assert await late.ask(vtp.PromoteFollower()) == vtp.Ok()
        assert await late.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        assert await active_version(late) == NEWEST
