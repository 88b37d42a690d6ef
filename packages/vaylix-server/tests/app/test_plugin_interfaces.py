"""The manual has all that a plugin needs, and an incomplete plugin is told what it lacks."""

import dataclasses
import io
import re
from dataclasses import replace
from types import SimpleNamespace

import pytest

import vaylix_protocol as vtp
from support.line_protocol import LineCodec
from support.manual import plugin_example, text_of
from support.reduced import Reduced
from vaylix_server import Settings, StartupError, compose, hookimpl, interfaces, wire_protocols
from vaylix_server.builtin import transport_memory
from vaylix_server.builtin.storage_wal import open_wal
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.testing import MemoryEngine, serve_in_memory
from vaylix_storage import KeyProvider, backend

PASSPHRASE = plugin_example("PassphraseProvider")


def members_of(interface):
    if dataclasses.is_dataclass(interface):
        return [field.name for field in dataclasses.fields(interface)]
    names = [*vars(interface), *interface.__annotations__]
    return [name for name in names if not name.startswith("_")]


def without(member, whole, interface):
    return Reduced(whole, " ".join(name for name in members_of(interface) if name != member))


def plugin_with(hook, record):
    return SimpleNamespace(**{hook: hookimpl(lambda: [record])})


async def increment(directory, plugin, **settings):
    """Start, write and stop; return the reply and the log."""
    chosen = Settings(disable_auth=True, **settings)
    async with serve_in_memory(directory, chosen, extra_plugins=[plugin]) as server:
        reply = await (await server.handshake()).ask(vtp.Incr(b"n"))
    return reply, server.output.getvalue()


def test_the_manual_names_every_member_of_every_interface() -> None:
    of_plugins = "KeySource AckMode Progress Transport Listener DataEngine EngineStore"
    of_protocols = "WireProtocol WireSetting Codec RunSource Client Service ServiceContext"
    kinds = [
        KeyProvider,
        *(vars(interfaces)[name] for name in f"{of_plugins} StorageBackend StorageRequest".split()),
        *(vars(wire_protocols)[name] for name in of_protocols.split()),
        *(vars(backend)[name] for name in backend.__all__ if name[0].isupper()),
    ]
    prose = re.sub(r"```.*?```", "", text_of("docs/reference/plugins.md"), flags=re.DOTALL).split(
        "\n## Hooks"
    )[1]
    sections = [
        set(re.findall(r"\w+", " ".join(re.findall(r"`(.*?)`", section))))
        for section in prose.split("\n## ")
    ]
    for kind in kinds:
        assert any({kind.__name__, *members_of(kind)} <= words for words in sections), kind


async def test_the_first_plugin_of_the_manual_serves(tmp_path) -> None:
    reply, _ = await increment(tmp_path, plugin_example("AckMode"), write_ack_mode="committed")
    assert reply == vtp.Integer(1)


@pytest.mark.medium
async def test_the_key_provider_of_the_manual_opens_its_data_only_with_the_passphrase(tmp_path):
    file = tmp_path / "passphrase"
    settings = {"key_provider": "passphrase", "key_file": file}
    with pytest.raises(StartupError, match=r"ENG-008.*No such file.*check --key-file"):
        await increment(tmp_path, PASSPHRASE, **settings)
    file.write_text("correct horse\n")
    for number in (1, 2):
        assert (await increment(tmp_path, PASSPHRASE, **settings))[0] == vtp.Integer(number)
    file.write_text("another horse\n")
    with pytest.raises(StartupError, match=r"ENG-008.*wrong passphrase"):
        await increment(tmp_path, PASSPHRASE, **settings)


@pytest.mark.parametrize("member", members_of(KeyProvider))
async def test_a_key_provider_is_refused_only_when_its_missing_member_is_needed(tmp_path, member):
    whole = SimpleNamespace(
        name="own", prepare=lambda: None, wrap=lambda key, _: key, unwrap=lambda key, _: key
    )

    async def serve(provider):
        source = interfaces.KeySource(name="own", open=lambda _: provider)
        plugin = plugin_with("vaylix_key_providers", source)
        return (await increment(tmp_path, plugin, key_provider="own"))[0]

    reduced = without(member, whole, KeyProvider)
    refusal = rf"\[ENG-008\] .*key provider \(Reduced\) lacks {member}; add that"
    with pytest.raises(StartupError, match=refusal):
        await serve(reduced)
    assert await serve(whole) == vtp.Integer(1)
    if member in ("prepare", "wrap"):
        assert await serve(reduced) == vtp.Integer(2)
    else:
        with pytest.raises(StartupError, match=refusal):
            await serve(reduced)


async def test_the_empty_methods_of_the_protocol_do_not_complete_a_key_provider(tmp_path) -> None:
    class Empty(KeyProvider):
        pass

    source = interfaces.KeySource(name="own", open=lambda _: Empty())
    with pytest.raises(StartupError, match=r"\(Empty\) lacks name, wrap, unwrap; add"):
        await increment(tmp_path, plugin_with("vaylix_key_providers", source), key_provider="own")


def refusal_of(flag, member):
    return pytest.raises(StartupError, match=rf"\[SRV-030\] .*{flag} own: .* lacks {member}; add")


@pytest.mark.parametrize("member", members_of(interfaces.Listener))
async def test_a_listener_that_lacks_a_member_is_refused(member) -> None:
    async def listen(*arguments):
        (memory,) = transport_memory.vaylix_transports()
        return without(member, await memory.listen(*arguments), interfaces.Listener)

    plugin = plugin_with("vaylix_transports", interfaces.Transport(name="own", listen=listen))
    settings = Settings(transport="own", storage_backend="memory")
    with refusal_of("--transport", member):
        async with compose(settings, extra_plugins=[plugin], log=EventLog(io.StringIO())):
            pass


async def test_a_backend_that_returns_no_storage_is_refused(tmp_path) -> None:
    own = interfaces.StorageBackend(name="own", open=lambda _: None)
    plugin = plugin_with("vaylix_storage_backends", own)
    with refusal_of("--storage-backend", ".*keyspace.*"):
        await increment(tmp_path, plugin, storage_backend="own")


def with_engine(member):
    store = MemoryEngine()
    (engine,) = store.vaylix_data_engines()
    own = replace(engine, name="own", open=lambda _: without(member, store, interfaces.EngineStore))
    return plugin_with("vaylix_data_engines", own), {"data_engine": "own", "data_engine_url": "x"}


def with_service(member):
    async def nothing():
        pass

    service = without(member, SimpleNamespace(start=nothing, stop=nothing), wire_protocols.Service)
    own = wire_protocols.WireProtocol(
        name="own", new_codec=LineCodec, new_service=lambda _: service
    )
    return plugin_with("vaylix_wire_protocols", own), {"listen": "own=127.0.0.1:0"}


def with_port(field, interface, **settings):
    def make(member):
        def open_storage(request):
            storage = open_wal(request)
            return replace(storage, **{field: without(member, getattr(storage, field), interface)})

        own = interfaces.StorageBackend(name="own", open=open_storage)
        return plugin_with("vaylix_storage_backends", own), {"storage_backend": "own", **settings}

    return make


with_log = with_port("log", backend.LogPort)
with_snapshots = with_port("snapshots", backend.SnapshotPort)
LEADER = {"node_id": "a", "replication_role": "leader"}
with_group_log = with_port("group_log", backend.GroupLogPort, **LEADER)


@pytest.mark.parametrize(
    ("flag", "make", "members"),
    [
        ("--data-engine", with_engine, "read transact tend close"),
        ("--listen", with_service, "start"),
        ("--storage-backend", with_log, "last_index size_bytes append sync read"),
        ("--storage-backend", with_snapshots, "current open_current create prune"),
        ("--storage-backend", with_port("disk", backend.DiskPort), "space freed_bytes"),
        ("--storage-backend", with_group_log, "hard_state append sync"),
    ],
)
async def test_an_object_that_lacks_an_essential_member_is_refused(tmp_path, flag, make, members):
    for member in members.split():
        plugin, settings = make(member)
        with refusal_of(flag, member):
            await increment(tmp_path, plugin, **settings)


@pytest.mark.parametrize(
    ("make", "member"), [(with_engine, "scan"), (with_service, "stop"), (with_log, "segment_count")]
)
async def test_an_object_that_can_serve_without_a_member_gets_a_warning(tmp_path, make, member):
    plugin, settings = make(member)
    reply, log = await increment(tmp_path, plugin, **settings)
    assert reply == vtp.Integer(1)
    assert re.search(rf"\[WARN\].* own: .* lacks {member}, so", log)


async def test_an_incomplete_engine_is_refused_before_a_directory_is_made(tmp_path) -> None:
    plugin, settings = with_engine("read")
    with refusal_of("--data-engine", "read"):
        await increment(tmp_path, plugin, **settings)
    assert list(tmp_path.iterdir()) == []


async def test_a_transact_with_the_wrong_parameters_fails_only_the_write(tmp_path) -> None:
    class Wrong(MemoryEngine):
        async def transact(self, keys):
            raise AssertionError(keys)

    reply, log = await increment(tmp_path, Wrong(), data_engine="in-memory", data_engine_url="x")
    assert reply.code == "SRV-003"
    assert "transact() takes 2 positional arguments" in log
