"""After a removal the cluster changes its secret, and no member is left behind."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing

import msgspec
import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, stop_all, until
from support.peer_client import dial_as
from vaylix_node.internal import member as member_module
from vaylix_node.internal.members.handshake import secret_id
from vaylix_node.internal.network import peers
from vaylix_node.internal.network.wire import StreamError
from vaylix_protocol import Get, Ok, Set, Value
from vaylix_replication import Configuration, Member
from vaylix_server.app import housekeeping
from vaylix_server.cluster.members.secret import SecretKeeper
from vaylix_server.state.cluster_secret import ClusterSecret, after_configuration, after_entry
from vaylix_server.state.machine import StateMachine
from vaylix_storage import BatchKind, Engine


@pytest.fixture(autouse=True)
def _quick_ticks_and_refusals(monkeypatch) -> None:
    monkeypatch.setattr(peers, "REFUSAL_DELAY_SECONDS", 0.01)
    monkeypatch.setattr(housekeeping, "CLUSTER_TICK_SECONDS", 0.0)


def applied(node) -> ClusterSecret:
    return ClusterSecret.decode(node.server.services.access.cluster_secret)


def logged_secrets(node) -> set[bytes]:
    """Return all secrets in the log of a node that is stopped."""
    with closing(Engine.open(node.settings.data_dir, now_ms=0)) as engine:
        noops = [one.payload for one in engine.log.read(1) if one.kind == BatchKind.NOOP]
    return {ClusterSecret.decode(payload).current for payload in noops if payload}


async def wait_for_status(node, phase: str, awaits: str = "none") -> None:
    async def has_it() -> bool:
        fields = await node.fields(vtp.ShowCluster())
        return (fields["cluster_secret"], fields["cluster_secret_awaits"]) == (phase, awaits)

    await until(has_it)


async def one_secret(nodes, *, but: bytes = b"") -> bytes:
    """Wait until the nodes accept one secret only, the same, and need no other."""

    async def found():
        known = {tuple(node.server.services.cluster._member.hello().secret_ids) for node in nodes}
        phases = {(await node.fields(vtp.ShowCluster()))["cluster_secret"] for node in nodes}
        secret = applied(nodes[0]).current
        is_one = known == {(secret_id(secret),)} and phases == {"current"}
        return is_one and secret != but and secret

    return await until(found)


async def assert_replicates(cluster, nodes) -> None:
    leader, *_ = await cluster.roles(nodes)
    assert await leader.ask(Set(b"last", b"1")) == Ok()

    async def have_it() -> bool:
        return all([await node.ask(Get(b"last")) == Value(b"1") for node in nodes])

    await until(have_it)


@pytest.mark.medium
async def test_a_removed_node_never_gets_the_new_secret_and_the_old_one_ends(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, other, removed = await cluster.roles()
        old = await one_secret(cluster.nodes)
        # With the secret, a removed node can call itself by the name of a member.
        hello = other.server.services.cluster._member.hello()
        stream = await dial_as(hello, old, leader.settings.port)
        assert await leader.ask(vtp.ClusterRemove(removed.name)) == Ok()
        assert (await leader.fields(vtp.ShowCluster()))["cluster_secret"] != "current"
        await one_secret([leader, other], but=old)

        await asyncio.wait_for(stream.closed.wait(), 60)
        with pytest.raises(StreamError, match="share no valid cluster secret"):
            await dial_as(hello, old, leader.settings.port)
        secret_ids = leader.server.services.cluster._member.hello().secret_ids
        claim = msgspec.structs.replace(hello, secret_ids=secret_ids)
        with pytest.raises(StreamError, match="does not know the secret"):
            await dial_as(claim, old, leader.settings.port)
        await assert_replicates(cluster, [leader, other])
    assert logged_secrets(removed) == {old}
    records = map(json.loads, (leader.settings.data_dir / "audit.log").read_text().splitlines())
    steps = [one["details"]["step"] for one in records if one["event_type"] == "cluster_secret"]
    assert steps == ["issued", "old_retired"]


@pytest.mark.long
@pytest.mark.parametrize("by_snapshot", [False, True])
async def test_a_member_that_misses_several_removals_comes_back_by_itself(
    tmp_path, monkeypatch, by_snapshot
) -> None:
    installed, replace_with = [], StateMachine.replace_with
    monkeypatch.setattr(
        StateMachine, "replace_with", lambda *both: installed.append(replace_with(*both))
    )
    small_log = {"wal_segment_size_bytes": 65_536, "wal_retain_segments": 0, "snapshot_retain": 1}
    async with LocalCluster(tmp_path, count=5, **small_log) as cluster:
        leader, other, down, first, second = await cluster.roles()
        old = await one_secret(cluster.nodes)
        await down.stop()
        assert await leader.ask(vtp.ClusterRemove(first.name)) == Ok()
        await wait_for_status(leader, "rotating", down.name)
        known_to_second = applied(leader).current
        assert await leader.ask(vtp.ClusterRemove(second.name)) == Ok()
        await wait_for_status(other, "rotating", down.name)
        if by_snapshot:
            # As for a member that lags too far.
            monkeypatch.setattr(
                member_module.Member,
                "_broadcast_min_match_index",
                lambda member: member._release_log_before(member.driver.status.raft.commit),
            )
            for node in (leader, other):
                for number in range(20):
                    assert await leader.ask(Set(b"%d" % number, bytes(10_000))) == Ok()
                node.server.services.cluster.tick()
                assert await node.ask(vtp.Save()) == Ok()
        await down.start()
        members = [leader, other, down]
        assert await one_secret(members, but=known_to_second) != old
        await assert_replicates(cluster, members)
        assert bool(installed) == by_snapshot


@pytest.mark.long
async def test_a_node_joins_during_a_rotation_and_an_absent_one_learns_of_its_removal(
    tmp_path,
) -> None:
    async with LocalCluster(tmp_path, count=4) as cluster:
        leader, other, down, removed = await cluster.roles()
        old = await one_secret(cluster.nodes)
        await removed.stop()
        # It has all entries, but does not report the new secret.
        down.server.services.cluster._secret.reconcile = lambda **_: None
        assert await leader.ask(vtp.ClusterRemove(removed.name)) == Ok()
        await wait_for_status(leader, "rotating", down.name)
        await down.stop()
        new = await cluster.add("new")
        address = new.settings.replication_advertise_addr
        assert await leader.ask(vtp.ClusterJoin("new", address)) == Ok()
        await wait_for_status(new, "rotating", down.name)

        # The member returns to a leader that it does not know.
        async def leads() -> bool:
            return await new.ask(vtp.PromoteFollower()) == Ok()

        await until(leads)
        await down.start()
        members = [leader, other, down, new]
        await one_secret(members, but=old)
        await assert_replicates(cluster, members)

        await removed.start()

        async def knows() -> bool:
            return (await removed.health())["reason"].startswith("removed_from_cluster")

        await until(knows)
    assert logged_secrets(removed) == {old}


@pytest.mark.long
async def test_all_nodes_may_stop_right_after_the_removal_or_the_rotation(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, other, removed = await cluster.roles()
        old = await one_secret(cluster.nodes)
        for node in cluster.nodes:
            node.server.services.cluster._secret.reconcile = lambda **_: None
        assert await leader.ask(vtp.ClusterRemove(removed.name)) == Ok()
        await wait_for_status(other, "rotation_pending")
        await stop_all(cluster.nodes)
        for node in (leader, other):
            await node.start()
        new = await one_secret([leader, other], but=old)

        await stop_all([leader, other])
        # A node stores its commit point only with its next write.
        with closing(Engine.open(other.settings.data_dir, now_ms=0)) as engine:
            engine.log.append((), msgspec.structs.replace(engine.log.hard_state, commit=0))
        for node in (leader, other):
            await node.start()
        await assert_replicates(cluster, [leader, other])
        assert await one_secret([leader, other]) == new


@pytest.mark.medium
async def test_a_removal_before_the_upgrade_leads_to_a_rotation_after_it(
    tmp_path, monkeypatch
) -> None:
    def as_in_version_3(_keeper, state, applied):
        """That version logs the secret once, and records no members."""
        return None if applied else ClusterSecret(cluster_id=state.cluster_id, current=state.secret)

    monkeypatch.setattr(SecretKeeper, "_next_entry", as_in_version_3)
    async with LocalCluster(tmp_path) as cluster:
        leader, other, removed = await cluster.roles()
        old = await one_secret(cluster.nodes)
        assert await leader.ask(vtp.ClusterRemove(removed.name)) == Ok()
        await wait_for_status(leader, "rotation_pending")
        await assert_replicates(cluster, [leader, other])
        await stop_all([leader, other])
        assert logged_secrets(leader) == {old}
        monkeypatch.undo()
        for node in (leader, other):
            await node.start()
        await one_secret([leader, other], but=old)


def entry(serial: int, current: bytes, **fields) -> bytes:
    secret = ClusterSecret(cluster_id="c", current=current * 32, serial=serial, **fields)
    return secret.encode()


def members(*names: str) -> bytes:
    return Configuration(tuple(Member(name, "h:1", identity=name) for name in names)).encode()


def test_a_node_that_has_come_and_gone_exposes_the_secret_until_that_changes() -> None:
    state = after_configuration(
        entry(1, b"b", previous=b"a" * 32, members=("x",)), members("x", "y")
    )
    assert not ClusterSecret.decode(state).is_exposed
    state = after_configuration(state, members("x"))
    # From a leader that has not applied the removal yet.
    state = after_entry(state, entry(2, b"b", members=("x",)))
    assert state == entry(2, b"b", members=("x",), is_exposed=True)
    assert not ClusterSecret.decode(after_entry(state, entry(3, b"c"))).is_exposed


def test_an_entry_of_a_leader_that_had_not_applied_the_last_one_changes_nothing() -> None:
    state = entry(2, b"b", previous=b"a" * 32)
    for late in (entry(0, b"a"), entry(1, b"a"), entry(2, b"c", previous=b"a" * 32)):
        assert after_entry(state, late) == state
    recovered = ClusterSecret(cluster_id="other", current=bytes(32)).encode()
    assert after_entry(state, recovered) == recovered == bytes(32) + b"other"
