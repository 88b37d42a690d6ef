"""A data engine with `--data-engine-key-file` holds no readable value or user."""

import asyncio
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from support.whole_engine import WholeEngine, login_with_kinds
from vaylix_protocol import hashes
from vaylix_server.errors import SettingsError, StartupError
from vaylix_server.interfaces import SharedRow
from vaylix_server.settings import Settings
from vaylix_server.testing import MemoryEngine, serve_in_memory
from vaylix_server.write.engine import data_key, lifecycle, path
from vaylix_storage import FileKeyProvider, RealVfs, make_entry

OK, SECRET = vtp.Ok(), b"a secret value"
HASH = hashes.encode_hash({b"field": SECRET})
UNREADABLE = vtp.ErrorCode.STORAGE_ENCRYPTION_FAILED.code


def encrypt(engine, key_file):
    engine.wrapped = [data_key.DataKey.generate().wrap(FileKeyProvider(key_file, vfs=RealVfs()))]


@pytest.fixture
def engine(tmp_path):
    encrypt(engine := WholeEngine(), tmp_path / "engine.key")
    return engine


@pytest.fixture
def serve(tmp_path, engine, monkeypatch):
    monkeypatch.setattr(lifecycle, "PROPAGATION_SECONDS", 0)
    settings = Settings(
        data_engine="in-memory", data_engine_url="-", data_engine_key_file=tmp_path / "engine.key"
    )
    return lambda name="a", plugin=engine, **changes: serve_in_memory(
        tmp_path / name, replace(settings, **changes), extra_plugins=[plugin]
    )


async def test_another_server_reads_what_the_database_cannot(serve, engine, monkeypatch):
    monkeypatch.setattr(data_key, "VALUES_PER_SALT", 2)
    writes = [vtp.Set(b"a", SECRET), vtp.Set(b"empty", b""), vtp.SetTyped(b"h", HASH, hashes.KIND)]
    async with serve(share_users=True) as first:
        client = await first.login()
        await client.ask_all([*writes, vtp.Rename(b"a", b"b"), vtp.Expire(b"b", 600)])
        assert await client.ask(vtp.CreateUser("hidden-user", "app secret 12345")) == OK
        dump = (await client.ask(vtp.Backup())).data.decode()
    async with serve("b") as second:
        await second.login("hidden-user", "app secret 12345")
        client = await login_with_kinds(second)
        for _ in range(2):
            items = (await client.ask(vtp.Read((b"b", b"empty", b"h")))).items
            assert [item.value for item in items] == [SECRET, b"", HASH]
            stored = [entry.value for entry in engine.entries.values()]
            assert SECRET not in b"".join(stored)
            assert len({value[4:12] for value in stored}) > 1, "a salt is used beyond its bound"
            assert await client.ask(vtp.Restore(dump)) == vtp.CountReply(3)
    assert b"hidden-user" not in engine.shared_row.content


@pytest.mark.parametrize(
    "damage",
    [
        lambda own, _: make_entry(own.value[:-1] + bytes([own.value[-1] ^ 1]), 1, 0, 2),
        lambda own, _: make_entry(own.value, 1, 0, 2, hashes.KIND),
        lambda _, other: other,
        lambda *_: make_entry(b"", 1, 0, 2),
    ],
    ids=["changed", "other kind", "other key", "empty"],
)
async def test_a_damaged_value_fails_only_its_commands_and_can_be_replaced(serve, engine, damage):
    async with serve(disable_auth=True) as server:
        client = await server.handshake()
        await client.ask(vtp.MSet(((b"bad", b"1"), (b"good", b"2"))))
        engine.entries[b"bad"] = damage(engine.entries[b"bad"], engine.entries[b"good"])
        commands = [vtp.Incr(b"good"), vtp.Incr(b"bad"), vtp.Get(b"good"), vtp.Backup()]
        added, failed, read, dump = await client.ask_all(commands)
        assert (added, read) == (vtp.Integer(3), vtp.Value(b"3"))
        assert failed.code == dump.code == UNREADABLE
        assert "'bad' was changed outside of Vaylix; set the key again" in dump.message
        assert (b"status", b"ready") in (await client.ask(vtp.Health())).pairs
        repaired = await client.ask_all([vtp.Set(b"bad", b"4"), vtp.Get(b"bad")])
        assert repaired == [OK, vtp.Value(b"4")]


async def test_users_that_the_database_supplies_in_the_clear_are_not_admitted(serve, engine):
    async with serve("other", clear := WholeEngine(), share_users=True, data_engine_key_file=None):
        engine.shared_row = SharedRow(2**52, clear.shared_row.content)
    async with serve(share_users=True) as server:
        reply = await (await server.handshake()).ask(vtp.Auth("vaylix", "vaylix"))
    assert "the encrypted users were changed outside of Vaylix" in reply.message


async def test_the_limit_of_a_request_counts_clear_bytes(serve, monkeypatch):
    monkeypatch.setattr(path, "VALUE_BYTES_MAX", 200)
    async with serve(disable_auth=True, max_value_bytes=100) as server:
        client = await server.handshake()
        await client.ask(vtp.MSet(((b"a", bytes(100)), (b"b", bytes(100)))))
        assert await client.ask(vtp.MGet((b"a", b"b"))) == vtp.Strings((bytes(100),) * 2)


@pytest.mark.parametrize("content", [None, "5a" * 32, "no key"])
async def test_a_server_with_a_wrong_key_does_not_start(serve, tmp_path, content):
    wrong = tmp_path / "wrong.key"
    if content is not None:
        wrong.write_text(content)
    with pytest.raises(StartupError, match="--data-engine-key-file does not open the encrypted"):
        async with serve(data_engine_key_file=wrong):
            pass
    assert wrong.exists() is (content is not None)


async def test_a_running_server_follows_a_new_data_key(serve, engine, tmp_path, monkeypatch):
    monkeypatch.setattr(lifecycle, "MAINTAIN_SECONDS", 0.01)
    async with serve(disable_auth=True) as server:
        client = await server.handshake()
        encrypt(engine, tmp_path / "engine.key")
        while await client.ask(vtp.Set(b"k", SECRET)) != OK:
            await asyncio.sleep(0.01)
        assert engine.entries[b"k"].value[:4] == engine.wrapped[0][:4]


async def test_the_variable_of_the_storage_key_does_not_replace_the_file(serve, monkeypatch):
    monkeypatch.setenv("VAYLIX_STORAGE_KEY", "5a" * 32)
    async with serve(key_provider="env", disable_auth=True) as server:
        assert await (await server.handshake()).ask(vtp.Set(b"k", SECRET)) == OK


async def test_settings_that_would_not_encrypt_are_refused(serve, tmp_path):
    for changes, message in (
        ({"plugin": MemoryEngine()}, "cannot encrypt values"),
        ({"data_engine": None, "data_engine_url": None}, "needs --data-engine"),
        ({"data_engine_key_file": tmp_path / "a/data/storage.key"}, "must not be the storage key"),
    ):
        with pytest.raises(SettingsError, match=message):
            async with serve(**changes):
                pass
