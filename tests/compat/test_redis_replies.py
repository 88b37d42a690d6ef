"""Random transactions and scripts get the replies of the newest release, with the same messages.

That holds with and without native code, and at a follower, also in a cluster with that release.
"""

import asyncio
from contextlib import ExitStack

import pytest

from compat.test_rolling_upgrade import RELEASES, old_and_new, release, wrapper_of  # noqa: F401
from support.processes import eventually
from support.resp import connect_twice
from support.resp_random import SEED_COUNT, compare_servers
from vaylix_protocol import Health
from vaylix_server.testing import ClusterProcesses, ServerProcess

FLAGS = ("--listen=resp=127.0.0.1:0", "--disable-auth", "--wal-sync=buffered")


async def compare(seed, reference, servers):
    with ExitStack() as stack:
        others = {
            name: await connect_twice(stack, each.address_of("resp"))
            for name, each in servers.items()
        }
        released = await connect_twice(stack, reference.address_of("resp"))
        await compare_servers(seed, 80, released, others, with_messages=True)


@pytest.mark.long
@pytest.mark.timeout(300 + 30 * SEED_COUNT)
@pytest.mark.parametrize("commit", RELEASES[-1:], ids=lambda commit: commit[:7])
def test_each_build_and_a_follower_reply_as_the_release(release, tmp_path):  # noqa: F811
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


@pytest.mark.long
@pytest.mark.parametrize("commit", RELEASES[-1:], ids=lambda commit: commit[:7])
@pytest.mark.parametrize("release_leads", [False, True])
def test_a_follower_of_another_release_replies_as_a_single_server(release, tmp_path, release_leads):  # noqa: F811
    old, new, _ = old_and_new(release, tmp_path, *FLAGS[:2])
    leading, following = (old, new) if release_leads else (new, old)
    with old:
        eventually(lambda: all(map(role_of, old.nodes.values())))
    with ExitStack() as stack:
        single = stack.enter_context(ServerProcess(tmp_path / "single", *FLAGS))
        majority = [stack.enter_context(leading.start(name)) for name in ("n1", "n2")]
        eventually(lambda: "leader" in map(role_of, majority))
        follower = stack.enter_context(following.start("n3"))
        eventually(lambda: role_of(follower) == "follower")
        asyncio.run(compare(3000, single, {"follower": follower}))


def role_of(node):
    with node.client() as client:
        health = dict(client.ask(Health()).pairs)
    return health[b"ready"] == b"true" and health[b"role"].decode()
