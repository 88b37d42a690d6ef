"""Random transactions and scripts get the replies of the newest release, with the same messages.

That holds with and without native code, and at a follower.
"""

import asyncio
from contextlib import ExitStack, closing

import pytest

from compat.test_rolling_upgrade import RELEASES, release, wrapper_of  # noqa: F401  # A fixture.
from support.resp import RespClient
from support.resp_random import SEED_COUNT, compare_servers
from vaylix_server.testing import ClusterProcesses, ServerProcess

FLAGS = ("--listen=resp=127.0.0.1:0", "--disable-auth", "--wal-sync=buffered")


@pytest.mark.long
@pytest.mark.timeout(300 + 30 * SEED_COUNT)
@pytest.mark.parametrize("commit", RELEASES[-1:], ids=lambda commit: commit[:7])
def test_each_build_and_a_follower_reply_as_the_release(release, tmp_path):  # noqa: F811
    async def connect(stack, server):
        clients = []
        for _ in range(2):
            reader, writer = await asyncio.open_connection(*server.address_of("resp"))
            clients.append(RespClient(reader, stack.enter_context(closing(writer))))
        return clients

    async def compare(seed, reference, servers):
        with ExitStack() as stack:
            others = {name: await connect(stack, server) for name, server in servers.items()}
            released = await connect(stack, reference)
            await compare_servers(seed, 80, released, others, with_messages=True)

    with (
        ServerProcess(tmp_path / "old", *FLAGS, wrapper=wrapper_of(release)) as old,
        ServerProcess(tmp_path / "pure", *FLAGS, environment={"VAYLIX_PURE": "1"}) as pure,
        ServerProcess(tmp_path / "built", *FLAGS) as built,
        ClusterProcesses(tmp_path, *FLAGS[:2], count=2) as cluster,
    ):
        (follower,) = set(cluster.nodes) - {cluster.wait_for_leader()}
        cluster.wait_until_current(follower)
        servers = {"pure": pure, "as built": built, "follower": cluster.nodes[follower]}
        for seed in range(SEED_COUNT):
            asyncio.run(compare(1000 + seed, old, servers))
