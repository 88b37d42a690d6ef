"""Real HAProxy in front of a cluster. A frozen node accepts connections, so it gets its share."""

import asyncio
import signal
import socket
import subprocess
from contextlib import AsyncExitStack, contextmanager

from support.client_kinds import KINDS, call, opened
from support.resp_process import program
from vaylix_server.testing import ClusterProcesses

CONFIGURATION = """\
listen vaylix
    mode tcp
    bind fd@{fd}
    balance roundrobin
    timeout connect 5s
    timeout client 1h
    timeout server 1h
"""
# So that a busy machine causes no election.
TIMES = ("--replication-election-timeout-min-ms=2000", "--replication-election-timeout-max-ms=4000")


@contextmanager
def haproxy(directory, cluster):
    """Yield the URL of a balancer for all nodes."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        nodes = [
            f"    server {name} 127.0.0.1:{node.address[1]} check\n"
            for name, node in cluster.nodes.items()
        ]
        file = directory / "haproxy.cfg"
        file.write_text(CONFIGURATION.format(fd=listener.fileno()) + "".join(nodes))
        command = [program("haproxy", "/usr/sbin/haproxy"), "-db", "-f", file]
        with subprocess.Popen(command, pass_fds=[listener.fileno()]) as process:
            try:
                yield f"vaylix://vaylix:{cluster.password}@127.0.0.1:{listener.getsockname()[1]}"
            finally:
                process.kill()


async def hold(stack, client, name):
    lock = client.lock(name)
    if hasattr(lock, "__aenter__"):
        return await stack.enter_async_context(lock)
    return stack.enter_context(lock)


async def test_locks_with_the_default_ttl_outlast_a_frozen_node(tmp_path):
    with (
        ClusterProcesses(tmp_path, "--follower-mode=serve", *TIMES) as cluster,
        haproxy(tmp_path, cluster) as url,
    ):
        leader = cluster.wait_for_leader()
        for name in cluster.nodes.keys() - {leader}:
            cluster.wait_until_current(name)
        frozen = next(node for name, node in cluster.nodes.items() if name != leader)
        direct = f"vaylix://vaylix:{cluster.password}@127.0.0.1:{cluster.nodes[leader].address[1]}"
        async with AsyncExitStack() as stack:
            observer = await stack.enter_async_context(opened("asyncio", direct))
            # A third of the dials for renewals lead to the frozen node.
            clients = [await stack.enter_async_context(opened(kind, url)) for kind in KINDS * 2]
            locks = [await hold(stack, each, f"locks/{n}") for n, each in enumerate(clients)]
            granted = await observer.read_prefix("locks/")
            frozen.signal(signal.SIGSTOP)
            stack.callback(frozen.signal, signal.SIGCONT)

            await asyncio.sleep(max(item.ttl for item in granted) + 1)

            assert [lock.name for lock in locks if lock.lost.is_set()] == []
            held = await observer.read_prefix("locks/")
            assert [item.revision for item in held] == [lock.token for lock in locks]
            # New connections get past the frozen node, too.
            for kind in KINDS:
                async with opened(kind, url) as client:
                    assert await call(client.ping) == "PONG"
