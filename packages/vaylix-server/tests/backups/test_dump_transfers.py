"""DUMP_DOWNLOAD and DUMP_UPLOAD, over the wire."""

from __future__ import annotations

import asyncio
import json
import threading
from contextlib import asynccontextmanager, suppress
from hashlib import sha256
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from vaylix_protocol import CountReply, DumpDownload, DumpUpload, Ok
from vaylix_server.backups.dumps import transfers
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory
from vaylix_storage.logical_backup import _document

KEYS = 30
PASSWORD = "a long Password 1"


@asynccontextmanager
async def filled(directory, **settings):
    """Yield a server whose dump has three parts, and a client."""
    async with serve_in_memory(directory, Settings(**settings)) as server:
        client = await server.login()
        await client.ask_all([vtp.Set(b"%d" % number, bytes(70_000)) for number in range(KEYS)])
        yield server, client


async def download(client, dump=b""):
    while True:
        part = dict((await client.ask(DumpDownload(len(dump)))).pairs)
        assert 0 < len(part[b"data"]) <= transfers.PART_BYTES
        dump += part[b"data"]
        if b"sha256" in part:
            assert part[b"sha256"].decode() == sha256(dump).hexdigest()
            return dump


async def upload(client, dump):
    size = (await client.ask(DumpUpload(0, b""))).value
    for offset in range(0, len(dump), size):
        assert await client.ask(DumpUpload(offset, dump[offset : offset + size])) == CountReply(
            size
        )
    return f"sha256:{sha256(dump).hexdigest()}"


async def test_a_paused_download_keeps_its_moment_and_delays_nobody(tmp_path):
    async with filled(tmp_path) as (server, client):
        expected = json.loads((await client.ask(vtp.Backup())).data)["entries"]
        first = dict((await client.ask(DumpDownload(0))).pairs)[b"data"]
        other = await server.login()
        changes = [vtp.Set(b"9", b"x" * 70_000), vtp.Expire(b"8", 99), vtp.Clear()]
        for command in (*changes, vtp.Save(), vtp.BackupTo("a"), vtp.RestoreFrom("a")):
            assert not isinstance(await other.ask(command), vtp.ErrorReply)
        assert json.loads(await download(other))["entries"] == []
        assert json.loads(await download(client, first))["entries"] == expected


@pytest.mark.medium
@pytest.mark.parametrize("is_reformatted", [False, True])
async def test_an_upload_is_verified_checked_or_restored_once(tmp_path, is_reformatted):
    async with filled(tmp_path) as (_, client):
        dump = await download(client)
        if is_reformatted:
            dump = json.dumps(json.loads(dump), indent=1).encode()
        await client.ask(vtp.Clear())
        report = dict((await client.ask(vtp.BackupVerify(await upload(client, dump)))).pairs)
        assert (int(report[b"entries"]), report[b"sha256"].decode()) == (
            KEYS,
            sha256(dump).hexdigest(),
        )
        assert await client.ask(vtp.RestoreCheck(await upload(client, dump))) == CountReply(KEYS)
        assert await client.ask(vtp.DbSize()) == CountReply(0)
        restore = vtp.Restore(await upload(client, dump))
        assert await client.ask(restore) == CountReply(KEYS)
        assert json.loads(await download(client))["entries"] == json.loads(dump)["entries"]
        assert (await client.ask(restore)).code == "SRV-029"


async def test_a_transfer_is_audited_once_as_the_command_that_it_stands_for(tmp_path):
    async with filled(tmp_path, audit_commands=True) as (_, client):
        await download(client)
        await client.ask(vtp.MaintenanceOn())
        await client.ask(DumpUpload(0, b"", for_restore=True))
        await client.ask(vtp.MaintenanceOff())
        await client.ask(DumpUpload(0, b"{}", for_restore=True))
    events = map(json.loads, (tmp_path / "data/audit.log").read_text().splitlines())
    assert [
        (event["opcode"], event["error_code"])
        for event in events
        if event["event_type"] == "command" and event["opcode"] in {"BACKUP", "RESTORE"}
    ] == [("BACKUP", None), ("RESTORE", "SRV-033")]


@pytest.mark.medium
async def test_a_bad_upload_changes_nothing(tmp_path):
    async with filled(tmp_path) as (server, client):
        dump = await download(client)
        await client.ask(vtp.Clear())
        for bad, code in (
            (dump[:-100], "SRV-029"),
            (dump[: dump.rindex(b"]")], "ENG-004"),
            (dump[:-300] + b"!" + dump[-299:], "ENG-004"),
            (dump.replace(b'"key":"9"', b'"key":"%b"' % (b"9" * 70_000)), "ENG-004"),
        ):
            assert (await client.ask(vtp.Restore(await upload(client, bad)))).code == code
        reference = await upload(client, dump)
        assert (await (await server.login()).ask(vtp.Restore(reference))).code == "SRV-029"
        assert (await client.ask(DumpUpload(5, b"far"))).code == "SRV-029"
        assert "another SHA-256" in (await client.ask(vtp.Restore("sha256:0"))).message
        assert await client.ask_all([vtp.DbSize(), vtp.Save()]) == [CountReply(0), Ok()]


async def test_a_large_file_is_verified_against_its_sidecar(tmp_path):
    async with filled(tmp_path) as (_, client):
        assert await client.ask(vtp.BackupTo("a")) == Ok()
        assert (b"entries", b"%d" % KEYS) in (await client.ask(vtp.BackupVerifyFrom("a"))).pairs
        path = tmp_path / "data/backups/a"
        path.write_bytes(path.read_bytes().replace(b"AAAA", b"AAAB", 1))
        assert (await client.ask(vtp.BackupVerifyFrom("a"))).code == "SRV-029"


def open_files_in(directory):
    found = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if link.readlink().parent == directory:
                found.append(link)
    return found


@pytest.mark.parametrize("is_gone", [True, False], ids=["gone", "slow"])
async def test_an_upload_is_encrypted_has_no_name_and_ends_with_its_client(
    tmp_path, monkeypatch, is_gone
):
    async with filled(tmp_path) as (_, client):
        backups = tmp_path / "data/backups"
        reference = await upload(client, b"plain text" * 900_000)
        (file,) = open_files_in(backups)
        assert b"plain text" not in file.read_bytes()
        assert not list(backups.iterdir())
        if is_gone:
            client.close()
        else:
            monkeypatch.setattr(transfers, "PART_SECONDS", 0)
        async with asyncio.timeout(60):
            while open_files_in(backups):
                await asyncio.sleep(0.02)
        if not is_gone:
            assert "is not open" in (await client.ask(vtp.Restore(reference))).message


async def test_the_number_of_transfers_is_bounded(tmp_path):
    async with filled(tmp_path) as (server, client):
        others = [await server.login() for _ in range(transfers.TRANSFERS_MAX)]
        for other in others:
            assert isinstance(await other.ask(DumpDownload(0)), vtp.Entries)
        for command in (DumpDownload(0), DumpUpload(0, b"")):
            assert (await client.ask(command)).code == "SRV-013"
        await download(others[0])
        await download(client)


@pytest.mark.medium
async def test_an_upload_needs_what_the_command_that_uses_it_needs(tmp_path):
    async with filled(tmp_path) as (server, client):
        for_restore = DumpUpload(0, b"", for_restore=True)
        await client.ask_all(
            [vtp.CreateUser("u", PASSWORD), vtp.CreateRole("r"), vtp.GrantRole("r", "u")]
        )
        user = await server.login("u", PASSWORD)
        assert (await user.ask(DumpUpload(0, b""))).code == "SRV-017"
        assert await client.ask(vtp.GrantPermission("backup", "*", "r")) == Ok()
        assert (await user.ask(for_restore)).code == "SRV-017"
        reference = await upload(user, await download(user))
        assert (await user.ask(vtp.Restore(reference))).code == "SRV-017"
        assert isinstance(await user.ask(vtp.BackupVerify(reference)), vtp.Entries)

        assert await client.ask(vtp.MaintenanceOn()) == Ok()
        assert (await client.ask(for_restore)).code == "SRV-033"
        reference = await upload(client, await download(client))
        assert (await client.ask(vtp.Restore(reference))).code == "SRV-033"
        assert await client.ask(vtp.RestoreCheck(reference)) == CountReply(KEYS)


async def test_the_loop_hashes_no_entry_of_a_dump(tmp_path, monkeypatch):
    add, hashed_on_loop = _document.ContentChecksum.add, []

    def noting(checksum, text):
        if threading.current_thread() is loop_thread:
            hashed_on_loop.append(len(text))
        add(checksum, text)

    loop_thread = threading.current_thread()
    monkeypatch.setattr(_document.ContentChecksum, "add", noting)
    async with filled(tmp_path) as (_, client):
        assert len(await download(client)) > 2 * transfers.PART_BYTES
    assert sum(hashed_on_loop) < 200


async def test_a_paused_download_encodes_only_one_chunk_ahead(tmp_path, monkeypatch):
    wire_entry, encoded = _document.WireEntry, []
    monkeypatch.setattr(_document, "WireEntry", lambda *of: encoded.append(1) or wire_entry(*of))
    async with filled(tmp_path) as (_, client):
        sent_count = int(dict((await client.ask(DumpDownload(0))).pairs)[b"keys"])
        for _ in range(KEYS):
            await client.ask(vtp.Ping())
        # A chunk has two steps of four such values.
        assert sent_count < len(encoded) <= sent_count + 8 < KEYS
