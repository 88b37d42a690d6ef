"""A follower gives the replies of a single server, also if it has to find them in the log."""

import asyncio
from contextlib import ExitStack, closing
from dataclasses import replace

import msgspec
import pytest

from support.local_cluster import LocalCluster
from support.resp import RespClient, serve_resp
from support.resp_random import SEED_COUNT, compare_servers
from vaylix_server.cluster.messages import ForwardReply
from vaylix_server.testing import free_ports


@pytest.mark.long
@pytest.mark.parametrize("seed", range(SEED_COUNT))
async def test_results_that_are_lost_with_the_leaders_reply_are_recovered(
    tmp_path, monkeypatch, seed
):
    cluster, lost = LocalCluster(tmp_path, 2), []
    ports = dict(zip(cluster.nodes, free_ports(2), strict=True))
    for node, port in ports.items():
        node.settings = replace(node.settings, listen=f"resp=127.0.0.1:{port}")

    def without_results(sender, message):
        if isinstance(message, ForwardReply):
            lost.extend(message.results)
            message = msgspec.structs.replace(message, results=[])
        handle(sender, message)

    async with cluster, serve_resp(tmp_path / "single") as single:
        _, follower = await cluster.roles()
        handle = follower.server.services.cluster.on_message
        monkeypatch.setattr(follower.server.services.cluster, "on_message", without_results)
        with ExitStack() as stack:
            clients = []
            for _ in range(2):
                reader, writer = await asyncio.open_connection("127.0.0.1", ports[follower])
                clients.append(RespClient(reader, stack.enter_context(closing(writer))))
            reference = [await single.login(), await single.login()]
            await compare_servers(
                2000 + seed, 20, reference, {"follower": clients}, with_messages=True
            )
    assert lost
