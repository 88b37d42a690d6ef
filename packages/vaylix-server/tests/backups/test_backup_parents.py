"""The commands take a database that has replaced another, also after its first files are pruned."""

from __future__ import annotations

import shutil

import pytest

from support.backup_parents import (
    assert_asks,
    assert_taken,
    chains,
    cluster_of_one,
    pruned,
    replace_first_node,
    write,
)
from support.backup_site import lines_in
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.files import Genesis

pytestmark = pytest.mark.medium


@pytest.mark.long
@pytest.mark.parametrize("way", ["grown", "restored"])
async def test_a_cluster_keeps_its_parent_when_its_first_node_is_replaced(site, way) -> None:
    async with site.server() as client:
        await site.write(client, b"old")
    if way == "restored":
        assert site.restore(name="b").exit_code == 0
    async with cluster_of_one(site, "a" if way == "grown" else "b") as cluster:
        await write(site, cluster, b"first")
        await replace_first_node(site, cluster)
    await assert_taken(site, b"new")
    assert ("parent: restored from server-" in site.tool("list").stdout) == (way == "restored")


async def test_a_restored_server_keeps_its_write_when_its_last_write_is_pruned(site) -> None:
    async with site.server() as client:
        await site.uploaded(0)
        time = time_text(await site.write(client, b"early"))
        await site.write(client, b"mistake")
    old = chains(site)
    assert site.restore("--to-time", time, name="b").exit_code == 0
    async with site.server("b") as client:
        await site.uploaded(site.running.server.services.write_path.read_time_ms())
        await site.write(client, b"new")
    with_write = chains(site) - old
    async with site.server("b", backup_window_seconds=1):
        await pruned(site, with_write)
    await assert_asks(site, b"mistake", b"new")


async def test_a_pruned_time_is_not_taken_from_the_database_before(site) -> None:
    async with site.server() as client:
        await site.write(client, b"parent")
    old = chains(site)
    assert site.restore(name="b").exit_code == 0
    async with site.server("b") as client:
        await site.uploaded(site.running.server.services.write_path.read_time_ms())
        time = time_text(await site.write(client, b"own"))
    first = chains(site) - old
    async with site.server("b", backup_window_seconds=1):
        await pruned(site, first)
    refused = site.restore("--to-time", time)
    (line,) = lines_in(refused)
    assert "later than the requested time" in refused.stderr
    assert await site.restored_value(*line) == b"own"


async def test_a_chain_that_cannot_be_read_is_no_failure_of_the_backup(site) -> None:
    async with site.server() as client:
        await site.write(client, b"old")
    (damaged,) = chains(site)
    shutil.copy(site.key, max(damaged.glob("*.log")))
    async with site.server(backup_window_seconds=1) as client:
        await site.write(client, b"new")
        await pruned(site, {damaged})
    await assert_taken(site, b"new")


def test_a_chain_names_only_the_first_directories_of_its_database() -> None:
    genesis = Genesis("own", 0, {})
    for number in range(100):
        genesis = genesis.inheriting(Genesis(str(number), 0, {}))
    assert genesis.directories == tuple(map(str, range(32)))
