"""The comparison of data beside a node of the release that knows no copies."""

import asyncio

import pytest

import vaylix_protocol as vtp
from compat.test_rolling_upgrade import release, wrapper_of  # noqa: F401 - a fixture.
from support.local_cluster import QUICK, LocalCluster, until
from support.remedies import SHORT_LOG, add_copy, corrupt, join, write_and_agree
from vaylix_server.testing import ServerProcess, free_ports

WITHOUT_COPIES = "66e35406176b6a485d0729cafb63efd58b9389ce"
# Its state machine version.
SETTINGS = {"data_check_interval_seconds": 1, "state_machine_version_max": 9, **SHORT_LOG}


@pytest.mark.long
@pytest.mark.parametrize("commit", [WITHOUT_COPIES], ids=lambda commit: commit[:7])
async def test_a_copy_does_not_outvote_a_node_of_the_release_and_rolls_back(release, tmp_path):  # noqa: F811
    def released(name, port):
        flags = (f"--node-id={name}", f"--port={port}", "--replication-role=follower")
        shared = (
            "--disable-auth",
            f"--password={QUICK.password}",
            "--data-check-interval-seconds=1",
        )
        return ServerProcess(tmp_path / name, *flags, *shared, wrapper=wrapper_of(release))

    async def until_health(server, condition):
        def health():
            with server.client() as client:
                pairs = client.ask(vtp.Health()).pairs
            return {key.decode(): value.decode() for key, value in pairs}

        async def holds():
            return condition(found := await asyncio.to_thread(health)) and found

        return await until(holds)

    patient = {
        "replication_election_timeout_min_ms": 3000,
        "replication_election_timeout_max_ms": 6000,
    }
    (port,) = free_ports(1)
    with released("old", port) as old:
        cluster = LocalCluster(tmp_path, 1, **SETTINGS, **patient)
        async with cluster:
            (bad,) = await cluster.roles()
            await join(bad, "old", f"127.0.0.1:{port}")
            await write_and_agree(bad, bad)
            corrupt(bad)
            copy = await add_copy(cluster, bad, "copy")
            assert await copy.ask(vtp.Get(b"k")) == vtp.Value(b"bad")

            async def has_compared():
                return "differ from those of old" in (await copy.health())["reason"]

            await until(has_compared)
            health = await until_health(old, lambda each: "data_diverged" in each["reason"])
            assert (health["ready"], "no majority shows" in health["reason"]) == ("true", True)

            # The write repairs the key, so the copy may count again after the rollback.
            await copy.stop()
            assert (tmp_path / "copy" / "data-copied").exists()
            await write_and_agree(bad, bad)
            with released("copy", copy.settings.port) as back:
                await until_health(back, lambda each: "data_agreed_index" in each)
