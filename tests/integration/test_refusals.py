"""The phrases of SRV-037 as releases know them, and the reaction of a client with one address."""

import asyncio
import importlib
import pkgutil
import sys
from contextlib import closing, suppress
from pathlib import Path
from subprocess import PIPE

import pytest

import vaylix_client
import vaylix_protocol as vtp
import vaylix_server
from support.balancer import Balancer
from support.local_cluster import LocalCluster
from vaylix_client import blocking
from vaylix_client.errors import NotLeaderError, OutcomeUnknownError
from vaylix_client.testing import Fault, ToyServer
from vaylix_protocol import refusals
from vaylix_server.cluster.monitors import catch_up

SHELL = Path(sys.executable).with_name("vaylix-client")
BARE = vtp.ErrorCode.NOT_LEADER.message()
NOT_EXECUTED = "the request was not executed: "
USERS = "this node cannot confirm that its users are current; try again, or use another node"
REPEATED = [
    NOT_EXECUTED + why
    for why in (
        "the leader has changed; send it again",
        "its reply was lost with the leader; send it again",
        "users or roles keep changing; try again",
        "the read could not be confirmed in time; try again",
        "an earlier write of this connection has failed, or its outcome is unknown; send it again",
        "this node has not applied the state machine version of its cluster yet; send it again",
    )
]
REPEATED_ELSEWHERE = [
    NOT_EXECUTED + why
    for why in (
        "replication is paused on this node; use another node, or send RESUME REPLICATION",
        "this node has left the cluster or stops; use another node",
        "this node has not reached a leader and a majority in time; try again, or use another node",
        USERS,
    )
]
# The server builds these two where it raises them.
LOGIN_IN_DOUBT = f"{vtp.ErrorCode.AUTH_FAILED.message()}, but {USERS}"
STATE_REPLACED = "this follower has replaced its data with a snapshot of the leader; try again"
LEFT = [
    "this node serves no data; removed_from_cluster: why",
    f"{BARE}; this one has left the cluster, and HEALTH says why",
    (
        "this node cannot confirm that its data is current: it reaches no leader, lags behind or "
        "is paused; use another node, or try again"
    ),
    LOGIN_IN_DOUBT,
]
RAISED = [
    BARE,
    f"{BARE}; the leader is n1 at [::1]:9173",
    f"{BARE}; there is no leader now",
    # The server closes this connection itself.
    "this server is stopping; wait again on another node, or after its restart",
    STATE_REPLACED,
]
MESSAGES = REPEATED + REPEATED_ELSEWHERE + LEFT + RAISED


@pytest.mark.medium
def test_each_srv_037_of_the_server_is_listed():
    replies = [
        refusals.LEFT_CLUSTER,
        refusals.no_data("removed_from_cluster", "why"),
        refusals.redirect(("n1", "[::1]:9173")),
        refusals.redirect(None),
    ]
    for module in pkgutil.walk_packages(vaylix_server.__path__, "vaylix_server."):
        if not module.name.endswith(("__main__", "__mypyc", "_native")):
            values = vars(importlib.import_module(module.name)).values()
            replies += [each for each in values if type(each) is vtp.ErrorReply]
    found = {reply.message for reply in replies if reply.code == "SRV-037"}
    assert found == set(MESSAGES) - {LOGIN_IN_DOUBT, STATE_REPLACED}


@pytest.mark.parametrize("message", MESSAGES)
async def test_the_phrase_decides_whether_a_client_repeats_and_dials_again(message):
    assert refusals.may_repeat(message) == (message in REPEATED + REPEATED_ELSEWHERE)
    async with ToyServer() as server, await vaylix_client.connect(server.url) as client:
        server.replies[vtp.Set] = vtp.ErrorCode.NOT_LEADER.reply(message)
        with pytest.raises(NotLeaderError):
            await client.set("k", "v")
        await client.ping()
        assert (server.connection_count > 1) == (message in REPEATED_ELSEWHERE + LEFT)


def test_only_a_node_that_needs_an_operator_is_out_of_service():
    lasting = [message for message in MESSAGES if refusals.is_out_of_service(message)]
    assert lasting == [refusals.no_data("removed_from_cluster", "why").message]
    assert not refusals.is_out_of_service(refusals.no_data(catch_up._NEVER_CURRENT, "why").message)


def test_only_refusals_that_no_election_ends_are_lasting():
    lasting = [message for message in MESSAGES if refusals.is_lasting(message)]
    assert lasting == REPEATED_ELSEWHERE[:2] + LEFT[:2]
    assert not refusals.is_lasting(
        refusals.no_data(catch_up._NEVER_CURRENT, refusals.USE_ANOTHER_NODE).message
    )


async def test_refused_calls_leave_no_connections_behind():
    async with ToyServer() as server, await vaylix_client.connect(server.url) as client:
        server.replies[vtp.Get] = refusals.LEFT_CLUSTER
        for _ in range(20):
            with pytest.raises(NotLeaderError):
                await client.get("k")
        assert len(server.sessions) <= 2


@pytest.mark.parametrize("closes", [False, True])
async def test_a_call_behind_a_refused_one_lasts_until_its_reply_or_a_close(monkeypatch, closes):
    monkeypatch.setattr("vaylix_client.aio._LEAVE_SECONDS", 0)
    async with ToyServer() as server, await vaylix_client.connect(server.url) as client:
        server.replies[vtp.Get] = refusals.LEFT_CLUSTER
        server.faults[vtp.SetNx] = Fault.HOLD
        refused, slow = map(asyncio.ensure_future, (client.get("k"), client.setnx("n", 1)))
        with pytest.raises(NotLeaderError):
            await refused
        with pytest.raises(NotLeaderError):
            await client.get("k")
        if closes:
            await client.close()
            with pytest.raises(OutcomeUnknownError):
                await slow
        else:
            server.release()
            assert await slow
        await server.departure()


@pytest.mark.medium
async def test_clients_and_the_shell_behind_a_balancer_leave_a_removed_node(tmp_path):
    async with LocalCluster(tmp_path, follower_mode="serve") as cluster:
        leader, removed, other = await cluster.roles()
        ports = {node.name: node.settings.port for node in cluster.nodes}
        with closing(Balancer(ports)) as balancer:
            balancer.only = removed.name
            url = "vaylix://vaylix:{}@{}:{}".format(leader.settings.password, *balancer.address)
            async with await vaylix_client.connect(url) as writer:
                await writer.set("k", "before")
                with await asyncio.to_thread(blocking.connect, url) as reader:
                    command = (SHELL, "--quiet", f"--url={url}")
                    shell = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
                    shell.stdin.write(b"get k\n")
                    await shell.stdout.readuntil(b"before")

                    balancer.only = other.name
                    assert await leader.ask(vtp.ClusterRemove(removed.name)) == vtp.Ok()
                    await removed.wait_for_line("removed_from_cluster")
                    with suppress(NotLeaderError):
                        await writer.set("k", "after")
                    await writer.set("k", "after")
                    with suppress(NotLeaderError):
                        await asyncio.to_thread(reader.get, "k")
                    assert await asyncio.to_thread(reader.get, "k") == b"after"
                    output, _ = await shell.communicate(b"get k\nget k\n")
                    assert b"after" in output
