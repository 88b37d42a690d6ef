"""Lets the clusters of a test compare their data each second, to find false alarms and real ones.

With the fixture `compared_nodes`, the process `n2` runs without native code. Each cluster compares
its last state before it stops. The test fails on any difference, and if no round was compared.
A test that ends without a majority calls `wait_for_agreement` while it has one.
"""

from contextlib import suppress
from dataclasses import replace

import pytest

from support.local_cluster import LocalCluster, LocalNode, until
from support.processes import eventually
from vaylix_server.testing import ClusterProcesses, ServerProcess

AGREEMENT = "the data agree with those of a majority"
DIFFERENCE = "the data of this node differ"


def _last_applied(healths):
    return max((int(each.get("last_applied_index", 0)) for each in healths), default=0)


def _agree(healths, index):
    """Return whether the nodes that are ready have agreed since an entry, or are too few."""
    assert not [each for each in healths if DIFFERENCE in each["reason"]]
    # A node that is about to be ready counts, one that has failed or was removed does not.
    waiting = ("awaiting_leader", "catching_up", "election_in_progress")
    nodes = [each for each in healths if each["ready"] == "true" or each["reason"] in waiting]
    agreed = [int(each.get("data_agreed_index", -1)) >= index for each in nodes]
    is_missing = [
        each["ready"] == "true" and not has for each, has in zip(nodes, agreed, strict=True)
    ]
    return len(nodes) < 2 or (any(agreed) and not any(is_missing))


def wait_for_agreement(cluster: ClusterProcesses) -> None:
    """Return when the nodes have compared all that they have applied by now."""

    def healths():
        found = []
        for name in cluster.nodes:
            with suppress(OSError):
                found.append(cluster.health(name))
        return found

    index = _last_applied(healths())
    eventually(lambda: _agree(healths(), index))


async def _wait_for_local_agreement(cluster: LocalCluster) -> None:
    async def healths():
        return [await node.health() for node in cluster.nodes if node.is_running]

    async def agree():
        return _agree(await healths(), index)

    index = _last_applied(await healths())
    await until(agree)


@pytest.fixture
def compared_nodes(monkeypatch):
    logs, outputs, names = [], [], set()
    start_process, stop_processes = ServerProcess.__init__, ClusterProcesses.__exit__
    start_node, stop_nodes = LocalNode.start, LocalCluster.__aexit__

    def start(server, data_dir, *flags, environment=None, **options):
        # A variable, since a release without the comparison would refuse the flag.
        variables = {"VAYLIX_DATA_CHECK_INTERVAL_SECONDS": "1", **(environment or {})}
        if "--node-id=n2" in flags:
            variables["VAYLIX_PURE"] = "1"
        start_process(server, data_dir, *flags, environment=variables, **options)
        names.update(flag for flag in flags if flag.startswith("--node-id="))
        logs.append(server.lines)

    def stop(cluster, *failure):
        is_release = any(
            word.startswith("PYTHONPATH=") and "/packages/" in word for word in cluster._wrapper
        )
        try:
            if failure[0] is None and not is_release:
                wait_for_agreement(cluster)
        finally:
            stop_processes(cluster, *failure)

    async def start_local(node):
        node.settings = replace(node.settings, data_check_interval_seconds=1)
        await start_node(node)
        names.add(node.name)
        outputs.append(node.output)

    async def stop_local(cluster, *failure):
        try:
            if failure[0] is None:
                await _wait_for_local_agreement(cluster)
        finally:
            await stop_nodes(cluster, *failure)

    monkeypatch.setattr(ServerProcess, "__init__", start)
    monkeypatch.setattr(ClusterProcesses, "__exit__", stop)
    monkeypatch.setattr(LocalNode, "start", start_local)
    monkeypatch.setattr(LocalCluster, "__aexit__", stop_local)
    yield
    logs += [output.getvalue().splitlines() for output in outputs]
    lines = [line for log in logs for line in log]
    assert [line for line in lines if DIFFERENCE in line] == []
    assert len(names) < 2 or any(AGREEMENT in line for line in lines), "no round was compared"
