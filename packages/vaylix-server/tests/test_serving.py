"""A node whose data must not be used refuses clients, and says why."""

from __future__ import annotations

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster
from vaylix_protocol import ErrorReply, Get, Ok, Set, Value

READS = [
    Get(b"k"),
    Get(b"k"),
    vtp.MGet((b"k",)),
    vtp.Exists(b"k"),
    vtp.DbSize(),
    vtp.Backup(),
    vtp.BackupTo("latest.json"),
]


async def assert_refuses_reads(node, reason: str) -> None:
    """Single requests, pipelines and transactions take different paths."""
    replies = [await node.ask(read) for read in READS] + await node.client.ask_all(READS)
    replies += (await node.client.ask_all([vtp.Multi(), Get(b"k"), vtp.Exec(), vtp.Discard()]))[2:3]
    for reply in replies:
        assert isinstance(reply, ErrorReply), replies
        assert reply.code == "SRV-037"
        assert reason in reply.message


async def test_a_node_that_is_out_of_service_refuses_data_in_every_role(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.roles()
        assert await leader.ask(Set(b"k", b"v")) == Ok()
        for node in (follower, leader):
            # The first one prepares the native path for single requests.
            await node.ask(Get(b"k"))
            serving = node.server.services.cluster.serving
            serving.stop("wrong_data", "keep the directory")
            await assert_refuses_reads(node, "wrong_data: keep the directory")
            assert (await node.ask(Set(b"k", b"w"))).code == "SRV-037"
            assert await node.ask(vtp.Ping()) == Value(b"PONG")
            await node.wait_for(ready="false", reason="wrong_data: keep the directory")
            serving.resume("wrong_data")
        assert await leader.ask(Get(b"k")) == Value(b"v")
        assert await follower.ask(vtp.BackupTo("latest.json")) == Ok()
