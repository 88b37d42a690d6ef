"""Which password admits a new node, what is audited, and what failed attempts lock."""

from __future__ import annotations

import asyncio
import io
import json
import ssl
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest
import trustme

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from support.peer_client import dial_as
from vaylix_node.internal.members.notices import Kind, make_notice
from vaylix_node.internal.network import peers
from vaylix_node.internal.network.wire import NONCE_BYTES, Hello, StreamError
from vaylix_protocol import Get, Ok, Set, Value
from vaylix_server import __version__
from vaylix_server.access import AccessState
from vaylix_server.app.server import compose
from vaylix_server.cluster.members.credentials import PasswordCredentials
from vaylix_server.cluster.members.lockout import REMEMBERED_NODES_MAX, PeerLockout
from vaylix_server.settings import Settings
from vaylix_server.state.machine import SEMANTICS_VERSION
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.telemetry.metrics import Metrics
from vaylix_server.testing import WireClient

OLD, NEW = "first password 1", "second password 2"
WITH_LOGINS = {"disable_auth": False, "password": OLD}
NEW_NODE = Hello(
    program=__version__,
    semantics_version=SEMANTICS_VERSION,
    node_id="r",
    directory_id="d",
    cluster_name="default",
    cluster_id="",
    wall_ms=0,
    nonce=bytes(NONCE_BYTES),
)


@pytest.fixture(autouse=True)
def _quick_refusals(monkeypatch) -> None:
    monkeypatch.setattr(peers, "REFUSAL_DELAY_SECONDS", 0.01)


def audited(node, event_type: str) -> list[dict[str, str]]:
    """Return the details of such events of a node that is stopped."""
    records = map(json.loads, (node.settings.data_dir / "audit.log").read_text().splitlines())
    return [record["details"] for record in records if record["event_type"] == event_type]


async def wait_for_data(node) -> None:
    """Wait without a login: the node's password changes as it catches up."""

    async def has_them() -> bool:
        return node.server.services.keyspace.key_count(0) == 1

    await until(has_them)


@pytest.mark.medium
async def test_only_the_present_password_of_the_administrator_admits_a_node(tmp_path) -> None:
    async with LocalCluster(tmp_path, count=1, auth_failure_limit=10**6, **WITH_LOGINS) as cluster:
        (leader,) = await cluster.roles()
        upstream = f"127.0.0.1:{leader.settings.port}"
        assert await leader.ask(Set(b"k", b"v")) == Ok()
        assert await leader.ask(vtp.AlterUserPassword("vaylix", NEW)) == Ok()
        outdated = await cluster.add("outdated", replication_upstream=upstream)
        await outdated.wait_for_line("it needs the present password of the administrator")
        await outdated.stop()

        replica = await cluster.add("replica", replication_upstream=upstream, password=NEW)
        voter = await cluster.add("voter", password=NEW)
        address = voter.settings.replication_advertise_addr
        assert await leader.ask(vtp.ClusterJoin("voter", address)) == Ok()
        await wait_for_data(replica)
        await wait_for_data(voter)
        assert "member.outdated.voter" not in await leader.fields(vtp.ShowCluster())
    admitted = {(one["node_id"], one["address"]) for one in audited(leader, "peer_admission")}
    assert admitted >= {("replica", "127.0.0.1"), ("voter", address)}
    assert {name for name, _ in admitted} == {"replica", "voter"}
    assert {one["node_id"] for one in audited(leader, "peer_auth_failure")} == {"outdated"}


@pytest.mark.medium
async def test_a_paused_follower_admits_no_node_with_the_password_that_it_still_has(
    tmp_path,
) -> None:
    async with LocalCluster(tmp_path, count=2, **WITH_LOGINS) as cluster:
        leader, follower = await cluster.roles()
        assert await leader.ask(Set(b"k", b"v")) == Ok()
        await wait_for_data(follower)
        assert await follower.ask(vtp.PauseReplication()) == Ok()
        assert await leader.ask(vtp.AlterUserPassword("vaylix", NEW)) == Ok()
        upstream = f"127.0.0.1:{follower.settings.port}"
        outdated = await cluster.add("outdated", replication_upstream=upstream)
        await follower.wait_for_line("is paused or catching up")
        await outdated.stop()
        assert "member.outdated.voter" not in await leader.fields(vtp.ShowCluster())


@pytest.mark.medium
async def test_only_one_proof_of_the_present_password_stops_a_single_node(tmp_path) -> None:
    async with LocalCluster(tmp_path, count=1, **WITH_LOGINS) as cluster:
        (node,) = await cluster.roles()
        assert await node.ask(Set(b"k", b"v")) == Ok()
        peer = node.server.services.cluster
        key = PasswordCredentials(node.settings, AccessState(), None).configured_key()
        caller = msgspec.structs.replace(NEW_NODE, cluster_id="another")

        async def serves_after(*keys: bytes) -> bool:
            hello = peer._member.hello()
            notice = make_notice(Kind.NAME_TAKEN, caller.node_id, keys, hello)
            peer._member.on_caller_notice(notice, hello, caller, "127.0.0.1")
            return await node.ask(Get(b"k")) == Value(b"v")

        # Many guesses would count as one failure.
        assert await serves_after(b"guess", b"another guess", key)
        assert await node.ask(vtp.AlterUserPassword("vaylix", NEW)) == Ok()
        assert await serves_after(key)
        assert await node.ask(vtp.AlterUserPassword("vaylix", OLD)) == Ok()
        assert not await serves_after(key)


@pytest.mark.medium
async def test_a_replication_password_is_unaffected_by_that_of_the_administrator(tmp_path) -> None:
    async with LocalCluster(tmp_path, count=1, replication_password=OLD, **WITH_LOGINS) as cluster:
        (leader,) = await cluster.roles()
        assert await leader.ask(Set(b"k", b"v")) == Ok()
        assert await leader.ask(vtp.AlterUserPassword("vaylix", NEW)) == Ok()
        upstream = f"127.0.0.1:{leader.settings.port}"
        await wait_for_data(await cluster.add("replica", replication_upstream=upstream))


@pytest.mark.medium
async def test_failures_lock_admission_from_their_address_and_nothing_else(tmp_path) -> None:
    flags = {"auth_failure_limit": 2, "replication_password": NEW, **WITH_LOGINS}
    async with LocalCluster(tmp_path, count=2, **flags) as cluster:
        leader, member = await cluster.roles()
        port, metrics = leader.settings.port, leader.server.services.metrics
        key = PasswordCredentials(leader.settings, AccessState(), None).configured_key()
        # Enough to lock a user out from all addresses.
        guessers = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
        for source in guessers * 2:
            with pytest.raises(StreamError, match="does not know the secret"):
                await dial_as(NEW_NODE, b"guess", port, source)
        for attempt in (key, b"guess"):
            with pytest.raises(StreamError, match=r"too many failed .*unlock user vaylix-peer"):
                await dial_as(NEW_NODE, attempt, port)
        assert metrics.auth_failures == 6
        assert list(await leader.fields(vtp.ShowLocks())) == [
            f"vaylix-peer from {source}" for source in guessers
        ]

        (await dial_as(NEW_NODE, key, port, "127.0.0.4")).transport.close()
        await leader.connect()
        await member.stop()
        await member.start()
        now_leader, _ = await cluster.roles()
        assert await now_leader.ask(Set(b"k", b"v")) == Ok()
        assert await now_leader.ask(Get(b"k")) == Value(b"v")

        assert await leader.ask(vtp.UnlockUser("vaylix")) == vtp.CountReply(0)
        assert await leader.ask(vtp.UnlockUser("vaylix-peer")) == vtp.CountReply(3)
        (await dial_as(NEW_NODE, key, port)).transport.close()
    failures = [(one["address"], one["locked"]) for one in audited(leader, "peer_auth_failure")]
    assert failures == [(source, locked) for locked in ("false", "true") for source in guessers]


def test_a_node_that_repeats_its_handshake_is_audited_once_while_it_is_remembered() -> None:
    names = []
    admission = PeerLockout(
        Settings(),
        store=None,
        events=SimpleNamespace(audit=lambda _, details: names.append(details["node_id"])),
        metrics=Metrics(),
        now_ms=lambda: 1,
    )
    remembered = [str(number) for number in range(REMEMBERED_NODES_MAX)]
    for name in (*remembered, *remembered, "one more", "0"):
        admission.on_authenticated(msgspec.structs.replace(NEW_NODE, node_id=name), "127.0.0.1")
    assert names == [*remembered, "one more", "0"]


@pytest.mark.medium
async def test_nodes_trust_the_peer_authority_and_clients_need_no_certificate(tmp_path) -> None:
    authority = trustme.CA()
    issued = authority.issue_cert("127.0.0.1")
    ca, cert, key = (tmp_path / name for name in ("ca", "cert", "key"))
    for pem, path in zip(
        (authority.cert_pem, issued.cert_chain_pems[0], issued.private_key_pem),
        (ca, cert, key),
        strict=True,
    ):
        pem.write_to_path(path)
    nodes = LocalCluster(tmp_path, count=2, ssl=True, tls_cert=cert, tls_key=key).nodes
    output = io.StringIO()

    async def has_remedy() -> bool:
        return "authority that --tls-peer-ca names" in output.getvalue()

    first, second = (compose(node.settings, log=EventLog(output)) for node in nodes)
    async with first, second:
        await until(has_remedy)

    first, second = (
        compose(replace(node.settings, tls_peer_ca=ca), log=EventLog(output)) for node in nodes
    )

    async def has_leader() -> bool:
        return first.services.cluster._driver.status.leader is not None

    async with first, second:
        await until(has_leader)
        context = ssl.create_default_context(cafile=ca)
        _, client = await asyncio.get_running_loop().create_connection(
            WireClient, "127.0.0.1", nodes[0].settings.port, ssl=context
        )
        await client.say_hello()
        assert await client.ask(vtp.Ping()) == Value(b"PONG")
        client.close()
