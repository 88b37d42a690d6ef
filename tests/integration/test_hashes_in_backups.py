"""The kind of an entry survives dumps, copies and point-in-time recovery."""

import json
from contextlib import asynccontextmanager

import pytest

import vaylix_protocol as vtp
from vaylix_protocol import hashes
from vaylix_server import Settings
from vaylix_server.testing import serve_in_memory
from vaylix_storage import Store
from vaylix_storage.errors import BackupFormatError

VALUE, TEXT = hashes.encode_hash({b"a": b"1"}), "gcQBYcQBMQ=="
LATER_MS = 4_000_000_000_000
HASH = {"key": "h", "kind": 1, "typed_value_base64": TEXT, "expires_at_ms": LATER_MS, "version": 1}
STRING = {"key": "s", "value_base64": TEXT, "expires_at_ms": None, "version": 1}
WRITES = [vtp.SetTyped(b"h", VALUE, hashes.KIND, LATER_MS), vtp.Set(b"s", VALUE)]


@asynccontextmanager
async def client_of(path, **settings):
    async with serve_in_memory(path, Settings(disable_auth=True, **settings)) as server:
        yield await server.handshake()


def dump_of(*entries):
    header = {"version": 2, "created_at_ms": 0, "source_engine_version": 3, "source_sequence": 0}
    return json.dumps(header | {"entries": entries}, separators=(",", ":"))


async def entries_of(client):
    return json.loads((await client.ask(vtp.Backup())).data)["entries"]


async def test_a_dump_restores_in_any_layout_and_its_checksum_covers_the_kind(tmp_path):
    async with client_of(tmp_path) as client:
        await client.ask_all([*WRITES, vtp.BackupTo("dump.json")])
        text = (await client.ask(vtp.Backup())).data.decode()
        pretty = json.dumps(json.loads(text), indent=1, sort_keys=True)
        for restore in (vtp.RestoreFrom("dump.json"), vtp.Restore(text), vtp.Restore(pretty)):
            assert (await client.ask_all([vtp.Clear(), restore]))[1] == vtp.CountReply(2)
            assert await entries_of(client) == [HASH, STRING]
        as_string = text.replace('"kind":1,"typed_', '"')
        assert "checksum" in (await client.ask(vtp.Restore(as_string))).message


async def test_a_malformed_hash_is_refused(tmp_path):
    faults = [
        ({"typed_value_base64": "gA=="}, "not a hash"),
        ({"typed_value_base64": "?"}, "base64"),
        *[({"kind": kind}, "`kind`") for kind in (0, 2, None, "hash")],
    ]
    async with client_of(tmp_path) as client:
        for fault, why in faults:
            for command in (vtp.BackupVerify, vtp.RestoreCheck, vtp.Restore):
                reply = await client.ask(command(dump_of(STRING, HASH | fault)))
                assert why in reply.message.partition("entry 1: ")[2]
        assert await entries_of(client) == []


async def test_a_string_stays_one_beside_unknown_fields(tmp_path):
    async with client_of(tmp_path) as client:
        await client.ask(vtp.Restore(dump_of({"key": "s", "kind": 1} | STRING)))
        assert await entries_of(client) == [STRING]


@pytest.mark.medium
@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_copy_and_a_point_in_time_have_the_hash(run, tmp_path, has_snapshot):
    async with client_of(tmp_path) as client:
        await client.ask_all([*WRITES, *[vtp.Save()] * has_snapshot])
        sequence = json.loads((await client.ask(vtp.Backup())).data)["source_sequence"]
        await client.ask(vtp.Set(b"h", VALUE))
    data, copy, past = (tmp_path / name for name in ("data", "copy", "past/data"))
    assert '"kind":1' in run("storage", "dump", f"--data-dir={data}").out
    assert run("storage", "copy", f"--data-dir={data}", f"--target-dir={copy}").code == 0
    places = (f"--source-dir={copy}", f"--target-dir={past}")
    assert run("pitr", "restore", *places, f"--to-sequence={sequence}").code == 0
    async with client_of(past.parent) as client:
        assert await entries_of(client) == [HASH, STRING]


def test_a_store_refuses_hashes_before_it_logs_anything(tmp_path):
    (tmp_path / "dump.json").write_text(dump_of(STRING, HASH))
    with Store.open(tmp_path / "store") as store:
        sequence = store.sequence
        with pytest.raises(BackupFormatError, match="b'h' is a hash"):
            store.restore_backup(tmp_path / "dump.json")
        assert (store.sequence, len(store)) == (sequence, 0)
