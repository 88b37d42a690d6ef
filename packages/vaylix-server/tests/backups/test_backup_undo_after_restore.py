"""The lines that `export --deleted-since` recommends if the deletion precedes a restore."""

from __future__ import annotations

import shutil

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.backup_parents import cluster_of_one, write
from support.backup_site import lines_in
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from vaylix_protocol.times import time_text
from vaylix_server.cli import tools

pytestmark = pytest.mark.medium


async def remove(site, client, key: bytes) -> int:
    """Write and delete a key after the first snapshot; return an uploaded time after that."""
    await site.uploaded(site.running.server.services.write_path.read_time_ms() + 1)
    await client.ask_all([vtp.Set(key, b"v"), vtp.Del((key,))])
    time_ms = await site.write(client, b"")
    await site.uploaded(time_ms + 1)
    return time_ms


async def serve(site, name: str, removed: bytes | None = None) -> None:
    async with site.server(name) as client:
        await site.uploaded(site.running.server.services.write_path.read_time_ms())
        if removed is not None:
            await remove(site, client, removed)


def keys_of_each_line(site, *flags) -> list[list[str]]:
    """Run each export that the failed undo recommends; return the keys of each."""
    # The servers have stopped, so a strict export would also miss the time since then.
    refused = site.tool("export", "--deleted-since=1h ago", "--prefix=app/", "--no-strict", *flags)
    return [list(site.exported(*line)) for line in lines_in(refused) if "--deleted-since" in line]


async def test_the_last_line_after_a_restore_has_the_keys_that_were_deleted_before(site) -> None:
    await serve(site, "a", b"app/old")
    assert site.restore(name="b").exit_code == 0
    await serve(site, "b")
    assert keys_of_each_line(site) == [[], ["app/old"]]


async def test_each_database_with_writes_gets_a_line_and_the_latest_comes_first(site) -> None:
    await serve(site, "a", b"app/a")
    for name, removed in (("b", b"app/b"), ("idle", None), ("c", b"app/c")):
        assert site.restore(name=name).exit_code == 0
        await serve(site, name, removed)
    assert keys_of_each_line(site) == [["app/c"], ["app/b"], ["app/a"]]


async def test_the_line_leaves_out_what_followed_the_restored_time(site) -> None:
    async with site.server() as client:
        time = time_text(await remove(site, client, b"app/old"))
        await remove(site, client, b"app/abandoned")
        await site.write(client, b"abandoned", b"app/old")
    assert site.restore("--to-time", time, name="b").exit_code == 0
    (old,) = site.store.glob("server-*")
    await serve(site, "b", b"app/new")
    (new,) = set(site.store.glob("server-*")) - {old}
    assert keys_of_each_line(site, f"--database={new.name}") == [["app/new"], ["app/old"]]


async def test_a_cluster_names_the_server_that_it_has_grown_from(site) -> None:
    await serve(site, "a", b"app/old")
    async with cluster_of_one(site, "a") as cluster:
        await write(site, cluster, b"new")
    assert keys_of_each_line(site) == [[], ["app/old"]]


async def test_a_point_in_time_recovery_names_the_database_of_its_source(site) -> None:
    await serve(site, "a", b"app/old")
    (site.path / "b").mkdir()
    directories = f"--source-dir={site.path / 'a/data'}", f"--target-dir={site.path / 'b/data'}"
    point = "--to-time=2999-01-01T00:00Z", "--no-strict"
    done = CliRunner().invoke(tools.pitr, ["restore", *directories, *point])
    assert done.exit_code == 0, done.output
    await serve(site, "b", b"app/new")
    assert keys_of_each_line(site) == [["app/new"], ["app/old"]]


async def test_the_error_for_a_gap_also_names_the_earlier_database(site) -> None:
    await serve(site, "a", b"app/old")
    assert site.restore(name="b").exit_code == 0
    await serve(site, "b", b"app/first")
    off = {"backup_url": None, "backup_key_file": None, "wal_retain_segments": 0}
    async with site.server("b", **off) as client:
        await client.ask_all([vtp.Set(b"k", b"in the gap"), vtp.Save()])
    await serve(site, "b", b"app/second")
    assert keys_of_each_line(site) == [["app/second"], ["app/first"], ["app/old"]]


async def test_without_the_earlier_database_only_the_later_part_is_offered(site) -> None:
    await serve(site, "a", b"app/old")
    (old,) = site.store.glob("server-*")
    assert site.restore(name="b").exit_code == 0
    await serve(site, "b", b"app/new")
    shutil.rmtree(old)
    assert keys_of_each_line(site) == [["app/new"]]
