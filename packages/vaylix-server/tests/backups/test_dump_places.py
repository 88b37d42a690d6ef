"""BACKUP TO refuses a place that would give the dump, or a secret, away."""

import shutil
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory

pytestmark = pytest.mark.medium

URL = "s3://key:hunter2@bucket/a.json"


async def test_with_the_key_elsewhere_a_new_dump_needs_a_backup_directory(tmp_path):
    settings = Settings(key_file=tmp_path / "outside.key")
    with_directory = replace(settings, backup_dir=tmp_path / "dumps")
    async with serve_in_memory(tmp_path, with_directory) as server:
        commands = [vtp.Set(b"k", b"v"), vtp.BackupTo("old.json")]
        assert await (await server.login()).ask_all(commands) == [vtp.Ok()] * 2
    inside = shutil.move(tmp_path / "dumps", tmp_path / "data/backups")
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.login()
        refusal = await client.ask(vtp.BackupTo("new.json"))
        assert (refusal.code, "--backup-dir" in refusal.message) == ("SRV-027", True)
        assert f"the dumps in {inside} are not encrypted" in server.output.getvalue()
        assert await client.ask(vtp.MaintenanceOn()) == vtp.Ok()
        assert await client.ask(vtp.BackupTo("new.json")) == refusal
        assert await client.ask(vtp.MaintenanceOff()) == vtp.Ok()
        assert not list(inside.glob("new*"))
        assert isinstance(await client.ask(vtp.DumpDownload(0)), vtp.Entries)
        assert list(dict((await client.ask(vtp.ShowBackups())).pairs)) == [b"old.json"]
        assert await client.ask(vtp.RestoreFrom("old.json")) == vtp.CountReply(1)


async def test_a_key_file_within_the_data_directory_needs_no_backup_directory(tmp_path):
    async with serve_in_memory(
        tmp_path, Settings(key_file=tmp_path / "data/storage.key")
    ) as server:
        assert await (await server.login()).ask(vtp.BackupTo("a.json")) == vtp.Ok()


@pytest.mark.parametrize("name", [URL, f"'{URL}'", f"nightly/{URL}", f"{URL}/../b"])
async def test_a_url_is_no_name_for_a_new_dump_and_its_secret_is_shown_nowhere(tmp_path, name):
    async with serve_in_memory(tmp_path, Settings(audit_commands=True)) as server:
        client = await server.login()
        replies = await client.ask_all([vtp.BackupTo(name), vtp.RestoreFrom(name)])
    assert "cannot be a URL" in replies[0].message
    assert isinstance(replies[1], vtp.ErrorReply)
    audit = (tmp_path / "data/audit.log").read_text()
    assert "BACKUP_TO" in audit
    assert "hunter2" not in f"{replies} {server.output.getvalue()} {audit}"
    assert list((tmp_path / "data/backups").iterdir()) == []


async def test_a_start_with_a_backup_directory_names_the_dumps_that_are_left_behind(tmp_path):
    key = tmp_path / "outside.key"
    async with serve_in_memory(tmp_path, Settings(key_file=key)):
        (tmp_path / "data/backups/nightly").mkdir(parents=True)
    (tmp_path / "data/backups/nightly/a.json").touch()
    settings = Settings(key_file=key, backup_dir=tmp_path / "dumps")
    async with serve_in_memory(tmp_path, settings) as server:
        assert "backups are not encrypted; move them" in server.output.getvalue()


async def test_a_dump_that_an_earlier_release_has_named_by_a_url_is_restored(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        commands = [vtp.Set(b"k", b"v"), vtp.BackupTo(URL.replace("//", "/")), vtp.RestoreFrom(URL)]
        assert await client.ask_all(commands) == [vtp.Ok(), vtp.Ok(), vtp.CountReply(1)]
