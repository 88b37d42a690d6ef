"""The commands take the database that `pitr restore` or `cluster recover` has made."""

from __future__ import annotations

import asyncio
import re
import shutil

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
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
from vaylix_server.backups.continuous.recovery import choice
from vaylix_server.cli import tools
from vaylix_server.state.ancestry import read_ancestry, record_ancestry

pytestmark = pytest.mark.medium


def run(tool, *arguments) -> str:
    done = CliRunner().invoke(tool, list(map(str, arguments)), catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.stdout


def pitr(site, source: str, target: str, *, lost: int = 1) -> None:
    """Restore all but the last entries of a directory."""
    old, new = site.path / source / "data", site.path / target / "data"
    shown = run(tools.pitr, "inspect", "--data-dir", old)
    sequence = int(re.search(r"latest_sequence=(\d+)", shown)[1]) - lost
    new.parent.mkdir()
    run(tools.pitr, "restore", "--source-dir", old, "--target-dir", new, "--to-sequence", sequence)


def recover(site, name: str, *flags) -> None:
    run(tools.cluster, "recover", "--data-dir", site.path / name / "data", "--yes", *flags)


async def serve(site, name: str, value: bytes | None = None) -> None:
    async with site.server(name) as client:
        await site.uploaded(site.running.server.services.write_path.read_time_ms())
        if value is not None:
            await site.write(client, value)


async def serve_as_cluster(site, name: str, value: bytes) -> None:
    async with cluster_of_one(site, name) as cluster:
        await write(site, cluster, value)


async def test_an_earlier_state_is_verified_at_once_and_restored_once_its_source_is_gone(
    site,
) -> None:
    await serve(site, "a", b"mistake")
    (old,) = (path.parent.name for path in chains(site))
    pitr(site, "a", "b")
    await serve(site, "b")
    assert f"parent: restored from {old}\n" in site.tool("list").stdout
    assert site.tool("verify").exit_code == 0
    assert "--database" in site.restore().stderr
    await serve(site, "b", b"new")
    await assert_asks(site, b"mistake", b"new")
    (site.store / old).rename(site.path / "moved")
    await assert_taken(site, b"new")


async def test_a_restore_of_all_entries_is_taken_without_a_write(site) -> None:
    await serve(site, "a", b"old")
    pitr(site, "a", "b", lost=0)
    await serve(site, "b")
    await assert_taken(site, b"old")


async def test_a_look_at_an_earlier_state_does_not_replace_its_source(site) -> None:
    await serve(site, "a", b"old")
    pitr(site, "a", "b")
    await serve(site, "b")
    await serve(site, "a", b"production")
    await assert_taken(site, b"production")


async def test_a_trial_with_one_write_is_not_taken_instead_of_production(site) -> None:
    await serve(site, "a", b"old")
    for name in ("trial", "production"):
        assert site.restore(name=name).exit_code == 0
    await serve(site, "trial", b"probe")
    await serve(site, "production", b"order")
    await serve(site, "trial")
    await assert_asks(site, b"probe", b"order")
    # Only the trial reaches this time.
    last = re.findall(r"restorable from \S+ to (\S+)", site.tool("list").stdout)
    lines = lines_in(site.restore("--to-time", max(last)))
    assert {await site.restored_value(*line) for line in lines} == {b"probe", b"order"}


async def test_a_restore_after_a_start_from_an_older_copy_continues_its_database(site) -> None:
    await serve(site, "a", b"old")
    shutil.copytree(site.path / "a", site.path / "copy")
    for value in (b"abandoned", b"abandoned too"):
        await serve(site, "a", value)
    await serve(site, "copy")
    assert site.restore(name="b").exit_code == 0
    await serve(site, "b", b"new")
    await assert_taken(site, b"new")


@pytest.mark.long
@pytest.mark.parametrize("way", ["pitr", "backup", "writes in a base", "first upload pruned"])
async def test_a_restore_asks_if_the_source_has_written_since_a_drill_began(site, way) -> None:
    await serve(site, "a", b"old")
    (first_chain,) = chains(site)
    if way == "pitr":
        pitr(site, "a", "drill", lost=0)
    else:
        assert site.restore(name="drill").exit_code == 0
    await serve(site, "drill")
    drill_chains = chains(site) - {first_chain}
    if way == "writes in a base":
        async with site.server("a", backup_url=None, backup_key_file=None) as client:
            assert await client.ask(vtp.Set(b"k", b"order")) == vtp.Ok()
        await serve(site, "a")
    else:
        await serve(site, "a", b"order")
    if way == "first upload pruned":
        # The downtime exceeds the drill's uptime, so the uptime no longer dates its beginning.
        await asyncio.sleep(0.5)
        async with site.server("drill", backup_window_seconds=1):
            await pruned(site, drill_chains)
    await serve(site, "drill", b"health check")
    refused = site.restore()
    assert refused.exit_code == 1
    for label in ("restorable from", "nodes:", "last write:", "size:"):
        assert refused.stderr.count(f"\n  {label}") >= 2
    for done in (site.tool("export"), site.tool("history", "k")):
        assert len(lines_in(done)) == 2
    await assert_asks(site, b"order", b"health check")
    assert await site.restored_value("--database", first_chain.parent.name) == b"order"


@pytest.mark.parametrize("first", ["pitr", "backup"])
async def test_a_directory_that_has_never_uploaded_passes_its_parent_on(site, first) -> None:
    await serve(site, "a", b"old")
    if first == "pitr":
        pitr(site, "a", "b", lost=0)
    else:
        assert site.restore(name="b").exit_code == 0
    pitr(site, "b", "c", lost=0)
    await serve(site, "c", b"new")
    await assert_taken(site, b"new")


@pytest.mark.long
async def test_a_cluster_from_the_copy_of_a_replaced_node_knows_its_parent(site) -> None:
    await serve_as_cluster(site, "a", b"old")
    (site.path / "copy").mkdir()
    run(
        tools.storage,
        "copy",
        "--data-dir",
        site.path / "a/data",
        "--target-dir",
        site.path / "copy/data",
    )
    async with cluster_of_one(site, "a") as cluster:
        await write(site, cluster, b"later")
        await replace_first_node(site, cluster)
    pitr(site, "copy", "b", lost=0)
    await serve_as_cluster(site, "b", b"restored")
    assert "parent: restored from cluster-" in site.tool("list").stdout
    await assert_asks(site, b"new", b"restored")


@pytest.mark.long
async def test_each_database_of_a_sequence_of_recipes_is_taken(site, monkeypatch) -> None:
    # Each has run for longer than a look at a copy takes.
    monkeypatch.setattr(choice, "_BRIEF_OVERLAP_MS", 0)
    await serve(site, "a", b"1")
    async with cluster_of_one(site, "a") as cluster:
        for _ in range(2):
            await write(site, cluster, b"2")
    # The server uploads to its old folder again.
    recover(site, "a", "--standalone")
    await serve(site, "a", b"3")
    await assert_taken(site, b"3")
    await serve_as_cluster(site, "a", b"4")
    await assert_taken(site, b"4")
    recover(site, "a")
    await serve_as_cluster(site, "a", b"5")
    await assert_taken(site, b"5")
    pitr(site, "a", "b", lost=0)
    await serve(site, "b", b"6")
    await assert_taken(site, b"6")


async def test_a_member_that_has_never_uploaded_recovers_the_database_of_its_cluster(site) -> None:
    async with cluster_of_one(site, "a") as cluster:
        await write(site, cluster, b"old")
        upstream = f"127.0.0.1:{cluster.nodes[0].settings.port}"
        off = {"backup_url": None, "backup_key_file": None}
        await cluster.add("r", replication_upstream=upstream, **off)
        await cluster.roles()
    (site.path / "b").mkdir()
    (site.path / "a/r").rename(site.path / "b/data")
    recover(site, "b", "--standalone")
    await serve(site, "b", b"new")
    await assert_taken(site, b"new")


async def test_a_directory_names_only_its_newest_sources(site) -> None:
    await serve(site, "a")
    directory = site.path / "a/data"
    for number in range(40):
        record_ancestry(directory, directory, [str(number)], sequence=1, now_ms=1)
    assert list(read_ancestry(directory).sources)[1:] == list(map(str, range(39, 8, -1)))
