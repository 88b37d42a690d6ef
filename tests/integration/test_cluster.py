"""Clusters of real processes on loopback, as operators and clients see them."""

from __future__ import annotations

import asyncio
import json
import shutil
import socket
import ssl
import time
from contextlib import suppress
from pathlib import Path

import pytest
import trustme

import vaylix_client.aio
import vaylix_client.blocking
import vaylix_protocol as vtp
from vaylix_client.errors import OutcomeUnknownError
from vaylix_protocol import Ok, Value
from vaylix_protocol.grammar import parse_command
from vaylix_server.testing import ClusterProcesses, ServerProcess, SocketClient

pytestmark = pytest.mark.long

KEYS = (b"a", b"b")
# A leader must not lose its leadership because the machine is busy.
TIMES = (
    "--replication-heartbeat-interval-ms=200",
    "--replication-election-timeout-min-ms=2500",
    "--replication-election-timeout-max-ms=3500",
)


def wait_until_same(cluster: ClusterProcesses, name: str, final: list[vtp.Reply]) -> None:
    end = time.monotonic() + 30
    with cluster.admin(name) as client:
        while client.ask(vtp.Get(b"last")) != Value(b"1"):
            assert time.monotonic() < end, f"{name} does not catch up"
        assert client.ask_all([vtp.Get(key) for key in KEYS]) == final


@pytest.mark.smoke
def test_nodes_work_over_mutual_tls_and_an_operator_chooses_the_leader(tmp_path: Path) -> None:
    authority = trustme.CA()
    certificate = authority.issue_cert("127.0.0.1")
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    certificate.private_key_pem.write_to_path(tmp_path / "key.pem")
    for part in certificate.cert_chain_pems:
        part.write_to_path(tmp_path / "cert.pem", append=True)
    context = ssl.create_default_context()
    authority.configure_trust(context)
    certificate.configure_cert(context)
    flags = (
        "--ssl",
        f"--tls-cert={tmp_path}/cert.pem",
        f"--tls-key={tmp_path}/key.pem",
        f"--tls-client-ca={tmp_path}/ca.pem",
        "--follower-mode=redirect",
    )
    with ClusterProcesses(tmp_path, *TIMES, *flags, tls=context) as cluster:
        leader = cluster.wait_for_leader()
        follower = next(name for name in cluster.nodes if name != leader)
        with cluster.admin(leader) as first, cluster.admin(follower) as second:
            short = vtp.Set(b"short", b"1", expiration=vtp.Expiration(vtp.TimeUnit.MILLISECONDS, 1))
            assert first.ask_all([vtp.Set(b"k", b"1"), short]) == [Ok(), Ok()]
            refusal = second.ask(vtp.Set(b"k", b"2"))
            assert refusal.code == "SRV-037"
            assert f"the leader is {leader} at 127.0.0.1:" in refusal.message
            # The idle leader logs that time has passed, and the others follow its log.
            end = time.monotonic() + 30
            while second.ask(vtp.Count()).value != 1:
                assert time.monotonic() < end, "a follower keeps an expired key"
            assert second.ask(vtp.PromoteFollower()) == Ok()
            assert dict(second.ask(vtp.ShowCluster()).pairs)[b"role"] == b"leader"
            assert second.ask_all([vtp.Get(b"k"), vtp.Set(b"k", b"3")]) == [Value(b"1"), Ok()]
            refusal = second.ask(vtp.PromoteFollower())
            assert (refusal.code, "only followers" in refusal.message) == ("SRV-038", True)
        # A leader that stops hands over; the rest is still a majority.
        assert cluster.nodes[follower].stop() == 0
        log = (tmp_path / follower / "audit.log").read_text(encoding="utf-8")
        events = {event["event_type"]: event for event in map(json.loads, log.splitlines())}
        assert events["leader_elected"]["details"].keys() == {"node_id", "term", "votes"}
        assert events["leader_elected"]["details"]["votes"] == "2"
        assert events["replication_promote"]["details"] == {"node_id": follower, "result": "ok"}
        with cluster.admin(cluster.wait_for_leader(but=follower)) as client:
            assert client.ask(vtp.Get(b"k")) == Value(b"3")


def test_a_new_cluster_is_led_by_the_node_that_is_configured_to(tmp_path: Path) -> None:
    cluster = ClusterProcesses(tmp_path, *TIMES)
    cluster.start("n2", "--replication-role=leader")
    with cluster:
        end = time.monotonic() + 30
        while cluster.wait_for_leader() != "n2":
            assert time.monotonic() < end, "another one leads"


def test_a_new_cluster_never_asks_for_an_upgrade(tmp_path: Path) -> None:
    add = vtp.Add(b"n", 1)
    cluster = ClusterProcesses(tmp_path, *TIMES)
    with cluster.start("n1"):
        cluster.nodes["n1"].wait_until_listening()
        with cluster.admin("n1") as client:
            assert client.ask(add).code == "SRV-037"
        with cluster:
            waiting, end = set(cluster.nodes), time.monotonic() + 30
            while waiting:
                assert time.monotonic() < end, f"not ready: {waiting}"
                for name in sorted(waiting):
                    if (health := cluster.health(name))["ready"] == "true":
                        assert "add" in health["extensions"].split(",")
                        waiting.remove(name)


@pytest.mark.smoke
def test_a_node_that_has_lost_its_directory_is_refused(tmp_path: Path) -> None:
    with ClusterProcesses(tmp_path, *TIMES) as cluster:
        lost = next(name for name in cluster.nodes if name != cluster.wait_for_leader())
        cluster.nodes[lost].kill()
        shutil.rmtree(tmp_path / lost)
        cluster.start(lost).wait_until_listening()
        end = time.monotonic() + 30
        others = [node for name, node in cluster.nodes.items() if name != lost]
        while not any("known with another data directory" in str(node.lines) for node in others):
            assert time.monotonic() < end, "nobody notices"
            time.sleep(0.05)
        assert cluster.health(lost)["reason"] == "awaiting_leader"
        with cluster.admin(cluster.wait_for_leader()) as client:
            assert client.ask(vtp.Set(b"k", b"1")) == Ok()


@pytest.mark.smoke
def test_a_standalone_server_with_data_cannot_bootstrap_with_others(tmp_path: Path) -> None:
    with ServerProcess(tmp_path / "n1") as server, server.admin() as client:
        assert client.ask(vtp.Set(b"k", b"1")) == Ok()
    with socket.socket() as nobody:
        # No server listens there, and no other program can.
        nobody.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{nobody.getsockname()[1]}"
        peers = f"--cluster-peers=n1@{address},n2@{address}"
        refused = ServerProcess(tmp_path / "n1", "--node-id=n1", peers, "--password=secret")
        with pytest.raises(RuntimeError, match=r"SRV-030.*holds the data of a standalone server"):
            refused.wait_until_listening()
    with ServerProcess(tmp_path / "n1") as server, server.admin() as client:
        assert client.ask(vtp.Get(b"k")) == Value(b"1")


@pytest.mark.smoke
def test_a_standalone_server_becomes_a_single_node_cluster_with_its_data(tmp_path: Path) -> None:
    small_log = ("--wal-segment-size-bytes=65536", "--wal-retain-segments=0")
    with ServerProcess(tmp_path / "n1", *small_log) as server, server.admin() as client:
        for number in range(20):
            assert client.ask(vtp.Set(b"%d" % number, bytes(10_000))) == Ok()
        assert client.ask(vtp.Save()) == Ok()
        assert oldest_entry(client) > 1
    flags = (*TIMES, *small_log, "--auth-failure-limit=1000", "--write-ack-mode=local")
    with ClusterProcesses(tmp_path, *flags, "--wal-sync=flush", count=1) as cluster:
        end = time.monotonic() + 30
        while not can_log_in(cluster, "n1"):
            assert time.monotonic() < end, "the configured password does not count"
        lines = "\n".join(cluster.nodes["n1"].lines)
        assert "a write is acknowledged once a majority has it" in lines
        assert "the members of a cluster sync every write" in lines
        for _ in range(2):
            with cluster.admin(cluster.wait_for_leader()) as client:
                assert client.ask(vtp.Get(b"19")) == Value(bytes(10_000))
                assert client.ask(vtp.Incr(b"starts")) in {vtp.Integer(1), vtp.Integer(2)}
            cluster.nodes["n1"].kill()
            cluster.start("n1").wait_until_listening()
        with cluster.admin(cluster.wait_for_leader()) as client:
            assert client.ask(vtp.Get(b"starts")) == Value(b"2")
    # It belongs to its cluster from now on, whatever the flags say.
    with ServerProcess(tmp_path / "n1") as server, server.client() as client:
        client.login(password="secret")
        assert dict(client.ask(vtp.ShowCluster()).pairs)[b"member.n1.voter"] == b"true"


@pytest.mark.smoke
def test_clients_find_the_leader_and_follow_it(tmp_path: Path) -> None:
    """Only what has certainly not happened is repeated: each counter is as high as was said."""
    with ClusterProcesses(tmp_path, *TIMES) as cluster:
        hosts = ",".join(f"127.0.0.1:{node.address[1]}" for node in cluster.nodes.values())
        url = f"vaylix://vaylix:secret@{hosts}"
        counted = asyncio.run(count_through_a_failover(url, cluster))
        with vaylix_client.blocking.connect(url) as client:
            assert int(client.get("asyncio")) in counted
            leader = cluster.wait_for_leader()
            client.set("blocking", "1")
            cluster.nodes[leader].kill()
            with suppress(OutcomeUnknownError):
                client.set("blocking", "2")
            client.set("blocking", "3")
            assert client.get("blocking") == b"3"


def test_a_client_of_a_cluster_reads_at_the_leader_only(tmp_path: Path) -> None:
    """Its connection to a leader outlives the leadership, and a follower may have old data."""
    with ClusterProcesses(tmp_path, *TIMES) as cluster:
        leader = cluster.wait_for_leader()
        follower = next(name for name in cluster.nodes if name != leader)
        hosts = ",".join(f"127.0.0.1:{node.address[1]}" for node in cluster.nodes.values())
        with (
            vaylix_client.blocking.connect(f"vaylix://vaylix:secret@{hosts}") as client,
            cluster.admin(leader, reads_at_leader=True) as strict,
            cluster.admin(leader) as reader,
        ):
            client.set("k", "1")
            assert strict.ask(vtp.Get(b"k")) == Value(b"1")
            with cluster.admin(follower) as operator:
                assert operator.ask(vtp.PromoteFollower()) == Ok()
            for command in (vtp.Get(b"k"), vtp.List(), vtp.Backup()):
                assert strict.ask(command).code == "SRV-037"
            assert client.get("k") == b"1"
            assert reader.ask(vtp.Get(b"k")) == Value(b"1"), "others may read anywhere"


async def count_through_a_failover(url: str, cluster: ClusterProcesses) -> range:
    """Return what the counter may be: each call without an answer counts or does not."""
    loop = asyncio.get_running_loop()
    certain = unknown = 0
    async with await vaylix_client.aio.connect(url) as client:
        for number in range(300):
            if number == 100:
                leader = await loop.run_in_executor(None, cluster.wait_for_leader)
                await loop.run_in_executor(None, cluster.nodes[leader].kill)
                cluster.start(leader)
            try:
                await client.incr("asyncio")
                certain += 1
            except OutcomeUnknownError:
                unknown += 1
    assert unknown <= 1, "only the call that was in flight is in doubt"
    return range(certain, certain + unknown + 1)


def test_a_changed_password_of_one_node_counts_for_all(tmp_path: Path) -> None:
    """The others keep the old one in their configuration, and do not bring it back."""
    flags = ("--max-connections=3", "--auth-failure-limit=1000")
    with ClusterProcesses(tmp_path, *TIMES, *flags) as cluster:
        old, changed = cluster.password, cluster.wait_for_leader()
        others = [name for name in cluster.nodes if name != changed]
        # Nodes connect although clients hold every connection slot; `health` keeps one.
        cluster.health(others[0])
        with cluster.admin(others[0]), cluster.admin(others[0]):
            assert cluster.nodes[changed].stop() == 0
            cluster.password = "another"
            cluster.start(changed).wait_until_listening()
            end = time.monotonic() + 30
            while not can_log_in(cluster, others[1]):
                assert time.monotonic() < end, "the new password counts nowhere"
        cluster.password = old
        cluster.nodes[others[1]].kill()
        cluster.start(others[1]).wait_until_listening()
        cluster.password = "another"
        # A node can know the new password before it is ready.
        while not can_log_in(cluster, others[1]) or cluster.health(others[1])["ready"] != "true":
            assert time.monotonic() < end + 30, "the restarted node does not catch up"
        assert can_log_in(cluster, cluster.wait_for_leader())


def can_log_in(cluster: ClusterProcesses, name: str) -> bool:
    try:
        cluster.admin(name).close()
    except AssertionError:
        return False
    return True


def test_the_log_is_pruned_once_every_member_has_it(tmp_path: Path) -> None:
    small_log = ("--wal-segment-size-bytes=65536", "--snapshot-wal-bytes=100000")
    with ClusterProcesses(tmp_path, *TIMES, *small_log, "--wal-retain-segments=0") as cluster:
        leader = cluster.wait_for_leader()
        late = next(name for name in cluster.nodes if name != leader)
        cluster.nodes[late].kill()
        with cluster.admin(leader) as client:
            for number in range(60):
                assert client.ask(vtp.Set(b"%d" % number, bytes(10_000))) == Ok()
            assert oldest_entry(client) == 1, "the node that is down lacks it"
            cluster.start(late).wait_until_listening()
            end = time.monotonic() + 60
            while oldest_entry(client) == 1:
                assert client.ask(vtp.Set(b"more", bytes(10_000))) == Ok()
                assert time.monotonic() < end, "the log only grows"
            final = client.ask(vtp.Get(b"59"))
        # All of them start again from a snapshot and what is left of the log.
        for node in cluster.nodes.values():
            node.kill()
        for node in [cluster.start(name) for name in cluster.nodes]:
            node.wait_until_listening()
        with cluster.admin(cluster.wait_for_leader()) as client:
            assert client.ask_all([vtp.Get(b"59"), vtp.Set(b"last", b"1")]) == [final, Ok()]
        for name in cluster.nodes:
            wait_until_same(cluster, name, [vtp.NotFound()] * len(KEYS))


def oldest_entry(client: SocketClient) -> int:
    return int(dict(client.ask(vtp.Info()).pairs)[b"persistence.oldest_retained_sequence"])


@pytest.mark.smoke
def test_a_leader_shows_no_key_after_its_expiry(tmp_path):
    with (
        ClusterProcesses(tmp_path, count=1) as cluster,
        cluster.admin(cluster.wait_for_leader()) as client,
    ):
        for _ in range(10):
            assert client.ask(parse_command("set k v px 5")) == vtp.Ok()
            time.sleep(0.01)  # Much less than a tick.
            assert client.ask(vtp.Get(b"k")) == vtp.NotFound()
