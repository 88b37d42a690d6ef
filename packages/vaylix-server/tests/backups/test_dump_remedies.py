"""The remedies of dumps and restores: each test follows the printed text, and reads the keys."""

from __future__ import annotations

import json
import re
import shutil
import time
from contextlib import asynccontextmanager

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import until
from vaylix_client.hints import remedy_for
from vaylix_protocol import CountReply, Ok
from vaylix_server.cli.command import root_command
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory

MIB = 1024 * 1024
SIDECAR = "a.manifest.json"


@asynccontextmanager
async def serve(path, name="server", **settings):
    """Yield a client of a server whose dumps are in the folder `dumps`."""
    own = Settings(disable_auth=True, backup_dir=path / "dumps", **settings)
    async with serve_in_memory(path / name, own) as running:
        yield await running.handshake()


async def dump_and_change(client, value=b"dumped") -> None:
    commands = [vtp.Set(b"k", value), vtp.BackupTo("a"), vtp.Set(b"k", b"changed")]
    assert await client.ask_all(commands) == [Ok()] * 3


async def refusal_of(client, command) -> str:
    """Return the message and the hint, as the shell prints them."""
    reply = await client.ask(command)
    return f"{reply.message}; {remedy_for(reply.code, reply.message)}"


async def restored_value(client, name="a") -> bytes:
    assert isinstance(reply := await client.ask(vtp.RestoreFrom(name)), CountReply), reply
    return (await client.ask(vtp.Get(b"k"))).data


async def test_a_damaged_dump_restores_after_it_and_its_sidecar_are_copied_again(tmp_path) -> None:
    async with serve(tmp_path) as client:
        await dump_and_change(client)
        dumps = tmp_path / "dumps"
        shutil.copytree(dumps, tmp_path / "elsewhere")
        (dumps / "a").write_bytes((dumps / "a").read_bytes().replace(b'"k"', b'"x"'))
        assert "use another copy" in await refusal_of(client, vtp.RestoreFrom("a"))
        shutil.copytree(tmp_path / "elsewhere", dumps, dirs_exist_ok=True)
        assert await restored_value(client) == b"dumped"


async def test_an_edited_dump_restores_after_the_steps_of_its_refusal(tmp_path) -> None:
    async with serve(tmp_path) as client:
        await dump_and_change(client)
        dump = json.loads((path := tmp_path / "dumps/a").read_bytes())
        dump["entries"][0]["value_base64"] = "ZWRpdGVk"
        path.write_text(json.dumps(dump))
        refusal = await refusal_of(client, vtp.RestoreFrom("a"))
        del dump["content_sha256"]
        path.write_text(json.dumps(dump))
        assert "remove the field content_sha256 and any sidecar" in refusal
        path.with_name(SIDECAR).unlink()
        assert await restored_value(client) == b"edited"


async def test_a_source_revision_in_a_dump_lifts_tokens_above_another_systems(tmp_path) -> None:
    token = 2**52
    async with serve(tmp_path) as client:
        await dump_and_change(client)
        (tmp_path / "dumps" / SIDECAR).unlink()
        path = tmp_path / "dumps/a"
        path.write_text(json.dumps(json.loads(path.read_bytes()) | {"source_revision": token}))
        assert await restored_value(client) == b"dumped"
        assert await client.ask(vtp.Set(b"lock", b"")) == Ok()
        assert (await client.ask(vtp.Read((b"lock",)))).items[0].revision > token


@pytest.mark.medium
@pytest.mark.parametrize("way", ["remove old dumps", "lower --backup-retain", "another volume"])
async def test_each_way_makes_room_for_a_dump(tmp_path, monkeypatch, way) -> None:
    def usage(path):
        # Two dumps fit beside the reserve, which is a tenth.
        used = sum(each.stat().st_size for each in (tmp_path / "dumps").glob("*"))
        is_other = path.is_relative_to(tmp_path / "volume")
        return shutil._ntuple_diskusage(
            100 * MIB, 0, 90 * MIB if is_other else 10 * MIB + 700_000 - used
        )

    monkeypatch.setattr(shutil, "disk_usage", usage)
    value = bytes(200_000)
    async with serve(tmp_path, backup_retain=5) as client:
        commands = [vtp.Set(b"k", value), vtp.BackupTo("a"), vtp.BackupTo("b")]
        assert await client.ask_all(commands) == [Ok()] * 3
        assert way in await refusal_of(client, vtp.BackupTo("c"))
    if way == "remove old dumps":
        (tmp_path / "dumps/a").unlink()
    settings = Settings(
        backup_retain=1 if way == "lower --backup-retain" else 5,
        backup_dir=tmp_path / ("volume" if way == "another volume" else "dumps"),
    )
    async with serve_in_memory(tmp_path / "server", settings) as running:
        client = await running.login()
        assert await client.ask_all([vtp.BackupTo("c"), vtp.Clear()]) == [Ok()] * 2
        assert await restored_value(client, "c") == value


@pytest.mark.medium
async def test_a_dump_saves_the_keys_of_a_server_whose_directory_is_gone(tmp_path) -> None:
    async def has_noticed() -> bool:
        reason = dict((await client.ask(vtp.Health())).pairs)[b"reason"]
        return b"save the data that are still in memory with a backup" in reason

    async with serve(tmp_path) as client:
        assert await client.ask(vtp.Set(b"k", b"in memory")) == Ok()
        moved = (tmp_path / "server/data").rename(tmp_path / "gone")
        await until(has_noticed)
        assert await client.ask(vtp.BackupTo("a")) == Ok()
        fetched = dict((await client.ask(vtp.DumpDownload(0))).pairs)[b"data"]
        (tmp_path / "dumps/fetched").write_bytes(fetched)
        moved.rename(tmp_path / "server/data")
    for name in ("a", "fetched"):
        async with serve(tmp_path, name) as client:
            assert await restored_value(client, name) == b"in memory"


async def test_a_dump_takes_the_keys_out_of_a_log_that_is_ahead(tmp_path, monkeypatch) -> None:
    year_seconds, minute = 365 * 86_400, vtp.Expiration(vtp.TimeUnit.SECONDS, 60)
    with monkeypatch.context() as patch:
        ahead_ms = time.time_ns() // 1_000_000 + 1000 * year_seconds
        patch.setattr("vaylix_server.app.composition.wall_ms", lambda: ahead_ms)
        async with serve_in_memory(tmp_path / "old") as old:
            commands = [vtp.Set(b"k", b"ahead", expiration=minute), vtp.CreateRole("readers")]
            assert await (await old.login()).ask_all(commands) == [Ok()] * 2
    async with serve_in_memory(tmp_path / "old") as old:
        assert 'begin a new log, as "When the clock was wrong"' in old.output.getvalue()
        assert await (await old.login()).ask(vtp.BackupTo("a")) == Ok()
    folder = tmp_path / "old/data/backups"
    async with serve_in_memory(tmp_path / "new") as new:
        shutil.copytree(folder, tmp_path / "new/data/backups", dirs_exist_ok=True)
        client = await new.login()
        assert await restored_value(client) == b"ahead"
        assert (b"reason", b"none") in (await client.ask(vtp.Health())).pairs
        # As that page says, the dump has no roles, and its expiries follow the old log.
        assert await client.ask(vtp.CreateRole("readers")) == Ok()
        assert (await client.ask(vtp.Ttl(b"k"))).value > year_seconds - 3600


@pytest.mark.medium
async def test_the_refusals_of_a_point_in_time_recovery_lead_to_its_data(tmp_path) -> None:
    def run(*words):
        return CliRunner().invoke(root_command(), list(map(str, words)))

    def recover(source, *flags):
        places = f"--source-dir={source}", f"--target-dir={tmp_path}/past/data"
        return run("pitr", "restore", *places, f"--to-sequence={sequence}", *flags)

    data, copy, archive = (tmp_path / name for name in ("server/data", "copy", "archive"))
    little = {"wal_segment_size_bytes": 4096, "wal_retain_segments": 0, "snapshot_retain": 1}
    async with serve(tmp_path, wal_archive_dir=archive, **little) as client:
        await dump_and_change(client)
        sequence = json.loads((tmp_path / "dumps/a").read_bytes())["source_sequence"]
        for _ in range(3):
            assert await client.ask_all([vtp.Set(b"k", bytes(5000)), vtp.Save()]) == [Ok()] * 2
        command = re.search("copy with `vaylix (.*?)`", recover(data).stderr)[1].split()
        assert run(*command, f"--data-dir={data}", f"--target-dir={copy}").exit_code == 0
    assert "name the archive that reaches further back" in recover(copy).stderr
    async with serve(tmp_path, "past"):
        pass
    assert "say --force to replace it" in recover(copy, f"--wal-archive-dir={archive}").stderr
    assert recover(copy, f"--wal-archive-dir={archive}", "--force").exit_code == 0
    async with serve(tmp_path, "past") as client:
        assert await client.ask(vtp.Get(b"k")) == vtp.Value(b"dumped")
