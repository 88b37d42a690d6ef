"""Faults that leave the heartbeats alone: what a cluster does about them, and what it says."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, lose_messages, until
from support.peer_faults import break_on_large_messages, cut
from vaylix_protocol import Get, Ok, Set, Value
from vaylix_replication.messages import Append
from vaylix_server import hookimpl
from vaylix_server.cluster.messages import Forward
from vaylix_server.interfaces import AckMode

pytestmark = pytest.mark.medium

LARGE = Set(b"page", bytes(range(256)) * 80)
INCR = vtp.Incr(b"k")
PROBES = {"http_bind": "127.0.0.1:0"}
PATIENT = {"replication_ack_timeout_ms": 1500}
IMPATIENT = {"replication_ack_timeout_ms": 500}


class Offsite:
    @hookimpl
    def vaylix_ack_modes(self) -> list[AckMode]:
        return [
            AckMode(name="offsite", acknowledged=lambda progress: progress.match.get("n3", 0)),
            AckMode(name="raises", acknowledged=lambda progress: progress.match["n3"]),
        ]


def peers_of(node):
    return node.server.services.cluster._member.peers


async def get(node, path: str) -> str:
    host, port = node.server.http.address.split(":")
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(f"GET {path} HTTP/1.1\r\n\r\n".encode())
    text = (await reader.read()).decode()
    writer.close()
    return text


async def field(node, command, name: str, part: str) -> dict[str, str]:
    """Return the fields of a reply, once that of this name contains a text."""

    async def matching():
        fields = await node.fields(command)
        return part in fields.get(name, "") and fields

    return await until(matching)


async def reason(node, part: str) -> dict[str, str]:
    return await field(node, vtp.Health(), "reason", part)


async def warning(node, part: str) -> dict[str, str]:
    return await field(node, vtp.ShowCluster(), "warning", part)


async def tolerance(node, count: int) -> dict[str, str]:
    return await field(node, vtp.ShowCluster(), "failure_tolerance", str(count))


async def lead(cluster, name: str):
    """Make a node the leader; return the nodes in the order of their names."""
    (node,) = (each for each in cluster.nodes if each.name == name)
    while (await cluster.roles())[0] is not node:
        await node.ask(vtp.PromoteFollower())
    return cluster.nodes


# Entries that get lost


@pytest.mark.parametrize("count", [3, 5])
async def test_a_leader_whose_entries_get_lost_hands_over(tmp_path, count) -> None:
    async with LocalCluster(tmp_path, count=count, **PATIENT) as cluster:
        old, *others = await cluster.roles()
        await break_on_large_messages(peers_of(old))
        assert (await old.ask(LARGE)).code in {"SRV-035", "SRV-037"}
        new, *_ = await cluster.roles(others)
        assert await new.ask(Set(b"k", b"1")) == Ok()
        assert "check the MTU" in old.output.getvalue()


async def test_a_leader_hands_over_if_a_majority_loses_the_writes_that_it_forwards(tmp_path):
    async def keep_forwarding(node) -> None:
        client = await node.connect()
        while "check the MTU" not in old.output.getvalue():
            await client.ask(LARGE)

    async with LocalCluster(tmp_path, follower_mode="serve", **PATIENT) as cluster:
        old, one, other = await cluster.roles()
        for node in (one, other):
            await break_on_large_messages(peers_of(node), old.name)
        await keep_failing(one, asyncio.create_task(reason(one, "writes_stalled")), LARGE)
        assert (await old.health())["role"] == "leader", "the fault may be that of one follower"
        async with asyncio.timeout(60):
            await asyncio.gather(keep_forwarding(one), keep_forwarding(other))
        await old.wait_for(role="follower")
        await cluster.roles([one, other])
        assert [await node.ask(LARGE) for node in (one, other)] == [Ok(), Ok()]


@pytest.mark.long
@pytest.mark.parametrize("fault", ["one is down", "they are cut apart"])
async def test_a_leader_whose_entries_get_lost_stays_and_reports_if_the_others_cannot_elect(
    tmp_path, fault
) -> None:
    async with LocalCluster(tmp_path, **PATIENT, **PROBES) as cluster:
        leader, one, other = await cluster.roles()
        assert await leader.ask(Set(b"k", b"1")) == Ok()
        term = (await leader.health())["current_term"]
        await (other.stop() if fault == "one is down" else cut(peers_of(one), other.name))
        await tolerance(leader, 0)
        await break_on_large_messages(peers_of(leader))
        assert (await leader.ask(LARGE)).code == "SRV-035"
        health = await reason(leader, "writes_stalled: entry")
        assert (health["ready"], health["current_term"]) == ("true", term)
        await warning(one, f"writes time out at {leader.name}: entry")
        assert f'writes_stalled{{node="{leader.name}"}} 1' in await get(leader, "/metrics")
        for probe in ("/readyz", "/livez", "/trafficz"):
            assert "200 OK" in await get(leader, probe)


async def test_a_leader_stays_while_its_entries_are_merely_late(tmp_path, monkeypatch) -> None:
    async with LocalCluster(tmp_path, **PATIENT) as cluster:
        leader, *others = await cluster.roles()
        term = (await leader.health())["current_term"]
        for node in others:
            lose_messages(monkeypatch, node, lambda one: isinstance(one, Append) and one.batches)
        assert (await leader.ask(Set(b"k", b"1"))).code == "SRV-035"
        await reason(leader, "is not stored on " + ", ".join(node.name for node in others))
        monkeypatch.undo()
        await leader.wait_for(status="ready", current_term=term)
        assert await leader.ask(Get(b"k")) == Value(b"1")


# Writes that time out


@pytest.mark.parametrize("mode", ["offsite", "raises"])
async def test_an_ack_mode_that_names_a_voter_gets_no_advice_to_remove_it(tmp_path, mode) -> None:
    async with LocalCluster(tmp_path, plugins=[Offsite()], write_ack_mode=mode) as cluster:
        leader, _, needed = await lead(cluster, "n1")
        await needed.stop()
        text = (await reason(leader, "ack_unavailable"))["reason"]
        assert "replace it under the same name" in text
        assert "CLUSTER REMOVE" not in text


async def test_an_ack_mode_that_nothing_satisfies_is_reported(tmp_path) -> None:
    settings = {"write_ack_mode": "offsite", **IMPATIENT}
    async with LocalCluster(tmp_path, plugins=[Offsite()], **settings) as cluster:
        leader, other, needed = await lead(cluster, "n1")
        await needed.stop()
        await reason(leader, "ack_unavailable")
        assert await leader.ask(vtp.ClusterRemove("n3")) == Ok()
        assert (await leader.ask(vtp.Incr(b"k"))).code == "SRV-035"
        health = await reason(leader, "writes_stalled: --write-ack-mode offsite is not satisfied")
        assert (health["status"], health["ready"]) == ("degraded", "true")
        await warning(other, "offsite is not satisfied")
        assert await leader.ask(Get(b"k")) == Value(b"1")


async def keep_failing(node, until_reported: asyncio.Task, write=INCR) -> dict[str, str]:
    client = await node.connect()
    while not until_reported.done():
        assert (await client.ask(write)).code in {"SRV-035", "SRV-037"}
    return until_reported.result()


async def test_a_leader_reports_writes_that_are_all_acknowledged_too_late(tmp_path) -> None:
    class Late:
        @hookimpl
        def vaylix_ack_modes(self) -> list[AckMode]:
            return [AckMode(name="late", acknowledged=lambda progress: progress.commit - 1)]

    async with LocalCluster(tmp_path, plugins=[Late()], write_ack_mode="late", **IMPATIENT) as c:
        leader, *_ = await c.roles()
        await keep_failing(leader, asyncio.create_task(reason(leader, "writes take longer")))


async def test_a_follower_reports_that_its_forwarded_writes_time_out(tmp_path) -> None:
    async with LocalCluster(tmp_path, follower_mode="serve", **IMPATIENT) as cluster:
        leader, follower, _ = await cluster.roles()
        with pytest.MonkeyPatch.context() as patch:
            handle = leader.server.services.cluster.on_message

            def drop_forwards(sender, message) -> None:
                if not isinstance(message, Forward):
                    handle(sender, message)

            patch.setattr(leader.server.services.cluster, "on_message", drop_forwards)
            assert (await follower.ask(vtp.Incr(b"k"))).code == "SRV-035"
            assert (await follower.health())["reason"] == "none", "one timeout is no series"
            shown = asyncio.create_task(warning(leader, f"writes time out at {follower.name}"))
            assert (await keep_failing(follower, shown))["failure_tolerance"] == "1"
            assert "does not answer forwarded writes" in (await follower.health())["reason"]
        await follower.wait_for(status="ready")


async def test_a_follower_that_gets_no_entries_fails_both_probes_until_it_reads(tmp_path) -> None:
    settings = {"replication_stale_after_seconds": 600, **PATIENT, **PROBES}
    async with LocalCluster(tmp_path, follower_mode="serve", **settings) as cluster:
        leader, follower, other = await cluster.roles()
        heal = await break_on_large_messages(peers_of(leader), follower.name)
        assert await leader.ask(LARGE) == Ok()
        await follower.wait_for(ready="false", reason="catching_up")
        for _ in range(3):
            for probe in ("/trafficz", "/readyz"):
                assert "503 Service" in await get(follower, probe)
                assert ["200 OK" in await get(node, probe) for node in (leader, other)] == [
                    True
                ] * 2
            assert (await follower.ask(Get(LARGE.key))).code == "SRV-037"
        heal()
        await follower.wait_for(ready="true")
        assert "200 OK" in await get(follower, "/trafficz")
        assert await follower.ask(Get(LARGE.key)) == Value(LARGE.value)


async def test_a_serving_follower_that_cannot_dial_its_leader_leaves_the_balancer(tmp_path) -> None:
    settings = {"replication_ack_timeout_ms": 60_000, "replication_stale_after_seconds": 60}
    async with LocalCluster(tmp_path, follower_mode="serve", **settings, **PROBES) as cluster:
        leader, follower, _ = await cluster.roles()
        heal = await cut(peers_of(follower), leader.name)

        async def says(text: str) -> bool:
            return text in await get(follower, "/trafficz")

        await until(lambda: says("503"))
        assert await says("cannot send to its leader")
        assert "200 OK" in await get(follower, "/readyz")
        heal()
        await until(lambda: says("200 OK"))


@pytest.mark.parametrize("pipeline", [[INCR], [Get(b"k"), INCR]], ids=["alone", "behind a read"])
async def test_writes_that_time_out_behind_an_unconfirmed_login_are_reported(tmp_path, pipeline):
    settings = {"follower_mode": "serve", "disable_auth": False, **IMPATIENT}
    async with LocalCluster(tmp_path, **settings) as cluster:
        leader, follower, _ = await cluster.roles()
        # Keeps the node ready, since it would otherwise give that reason.
        follower.server.services.cluster._catch_up._lag_ms_max = 600_000
        await cut(peers_of(follower), leader.name)
        await follower.wait_for_line(f"no link to {leader.name}")
        client = await follower.connect()
        for _ in range(4):
            assert (await client.ask(Get(b"k"))).code == "SRV-037"
        assert (await follower.health())["reason"] == "none", "reads do not count"

        async def is_reported() -> bool:
            assert {reply.code for reply in await client.ask_all(pipeline)} == {"SRV-037"}
            return "writes_stalled: this node has no link" in (await follower.health())["reason"]

        await until(is_reported)


# The failure tolerance


async def test_no_voter_may_fail_while_one_follower_cannot_dial_the_other(tmp_path) -> None:
    async with LocalCluster(tmp_path, **PROBES) as cluster:
        leader, one, other = await cluster.roles()
        await tolerance(leader, 1)
        heal = await cut(peers_of(one), other.name)
        for node in (leader, other):
            fields = await warning(node, f"{one.name} and {other.name} do not reach each other")
            assert fields["failure_tolerance"] == "0"
            assert fields["cut_links"] == f"{one.name}<->{other.name}"
        assert f'cut_links{{node="{leader.name}"}} 1' in await get(leader, "/metrics")
        heal()
        assert "cut_links" not in await warning(leader, "none")


async def test_one_cut_among_five_voters_leaves_one_that_may_fail(tmp_path) -> None:
    async with LocalCluster(tmp_path, count=5) as cluster:
        leader, one, other, *_ = await cluster.roles()
        await tolerance(leader, 2)
        await cut(peers_of(one), other.name)
        expected = {
            "failure_tolerance": "1",
            "warning": f"{one.name} and {other.name} do not reach each other",
        }

        async def is_shown() -> bool:
            return expected.items() <= (await leader.fields(vtp.ShowCluster())).items()

        await until(is_shown)


async def test_no_voter_may_fail_while_a_disk_is_too_slow_for_an_election(tmp_path, monkeypatch):
    def slow_sync(descriptor, sync=os.fdatasync):
        if slow.settings.data_dir in Path(f"/proc/self/fd/{descriptor}").resolve().parents:
            time.sleep(0.9)
        sync(descriptor)

    async def after_a_write(text: str):
        assert await leader.ask(Set(b"k", b"1")) == Ok()
        fields = await leader.fields(vtp.ShowCluster())
        return text in fields["warning"] and fields

    async with LocalCluster(tmp_path) as cluster:
        leader, slow, _ = await cluster.roles()
        monkeypatch.setattr(os, "fdatasync", slow_sync)
        fields = await until(lambda: after_a_write(f"the disk of {slow.name} is too slow"))
        assert fields["failure_tolerance"] == "0"
        monkeypatch.undo()
        assert (await until(lambda: after_a_write("none")))["failure_tolerance"] == "1"


async def test_no_voter_may_fail_while_all_followers_are_in_maintenance(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, one, other = await cluster.roles()
        for node in (one, other):
            assert await node.ask(vtp.MaintenanceOn()) == Ok()
        assert (await warning(leader, "others are in maintenance"))["failure_tolerance"] == "0"
        assert await one.ask(vtp.MaintenanceOff()) == Ok()
        await tolerance(leader, 1)


async def test_no_voter_may_fail_while_the_ack_mode_needs_the_leader(tmp_path) -> None:
    async with LocalCluster(tmp_path, plugins=[Offsite()], write_ack_mode="offsite") as cluster:
        *others, leader = await lead(cluster, "n3")
        assert await leader.ask(Set(b"k", b"1")) == Ok()
        for node in others:
            fields = await field(leader, vtp.ShowCluster(), f"member.{node.name}.state", "ok")
        assert fields["failure_tolerance"] == "0"
