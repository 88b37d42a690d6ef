"""Data that a release has written opens unchanged: directories, backups, exports, clusters."""

import asyncio
import json
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from compat.released_data import WITH_KINDS, Contents, admin_of, archives, decode_fields, unpack
from compat.write_data import (
    ADMIN_PASSWORD,
    AUDIT_SUMMARIES,
    SET_BACK_TO_MS,
    SET_BACK_TTL_MS,
    SMALL_HASH,
    Journal,
    ask_http,
    run_client,
    run_tool,
)
from support.backup_site import Site
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from support.resp import serve_resp
from vaylix_audit import HmacSigner, check_log, checkpoints_path, read_records
from vaylix_example import sqlite
from vaylix_node import Node, NodeStoppedError
from vaylix_protocol.hashes import KIND, decode_hash
from vaylix_server import Settings, StartupError, compose
from vaylix_server.audit.key import signing_key
from vaylix_server.backups.continuous.files import BackupFiles
from vaylix_server.backups.continuous.names import read_key
from vaylix_server.backups.continuous.recovery.choice import lifetimes
from vaylix_server.backups.continuous.recovery.restore import read_databases
from vaylix_server.builtin.backup_directory import DirectoryStore
from vaylix_server.testing import ServerProcess, WireClient, free_ports, serve_in_memory
from vaylix_storage import Store, StoreDict

# The tests of these parts start clusters or processes, and are long for the older records.
SLOW_PARTS = ("cluster", "ports", "nodes", "export", "backups")
NEWEST_RECORDS = ("1053a8b", "9fa322c1")

# The recorded backups are over a day old.
OLD = "--no-strict"


def each_archive(*parts: str) -> pytest.MarkDecorator:
    cases = []
    for name, archive in archives(*parts).items():
        commit, part = name.split("-")
        is_long = part in SLOW_PARTS and commit not in NEWEST_RECORDS
        cases.append(pytest.param(archive, id=name, marks=[pytest.mark.long] * is_long))
    return pytest.mark.parametrize("archive", cases)


@pytest.mark.medium
@each_archive("snapshot_and_log", "log_only", "stopped", "restored", "restored_short")
async def test_a_directory_has_every_key_user_and_grant(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    contents = Contents(archive)
    settings = Settings(password=contents.admin_password)
    async with serve_in_memory(tmp_path, settings) as server:
        client = await admin_of(server)
        await contents.check_keys(client)
        await contents.check_no_other_keys(client)
        await contents.check_access(client)
        await contents.check_revisions(client)
        await contents.check_once_records(client)
    # The second start reads what the first has made of the directory.
    async with serve_in_memory(tmp_path, settings) as server:
        clients = {
            user: await server.login(user, word) for user, word in contents.passwords.items()
        }
        client = await admin_of(server)
        await contents.check_keys(client)
        await contents.check_access(client)
        await contents.check_revisions(client)
        await contents.check_versions(client)
        assert isinstance(await clients["ann"].ask(vtp.Get(b"app:text")), vtp.Value)
        assert isinstance(await clients["ann"].ask(vtp.Set(b"app:text", b"")), vtp.ErrorReply)


@pytest.mark.medium
@each_archive("restored")
async def test_the_redis_port_finds_and_changes_each_field_of_a_hash(
    archive: Path, tmp_path: Path
) -> None:
    unpack(archive, tmp_path)
    contents = Contents(archive)
    assert contents.hashes
    async with serve_resp(tmp_path, password=contents.admin_password) as server:
        client = await server.login(password=contents.admin_password)
        for key, fields in contents.hashes.items():
            assert await client.ask(["HMGET", key, *fields]) == list(fields.values())
            assert await client.ask(["HDEL", key, *fields]) == len(fields)
            assert await client.ask(["EXISTS", key]) == 0


@pytest.mark.medium
@each_archive("plugin_backend", "restored_backend")
async def test_the_directory_of_a_plugin_is_served_only_by_its_backend(
    archive: Path, tmp_path: Path
) -> None:
    unpack(archive, tmp_path)
    contents = Contents(archive)
    with pytest.raises(StartupError, match="belong to --storage-backend sqlite"):
        async with serve_in_memory(tmp_path):
            pass
    settings = Settings(storage_backend="sqlite", password=contents.admin_password)
    async with serve_in_memory(tmp_path, settings, extra_plugins=[sqlite]) as server:
        client = await admin_of(server)
        await contents.check_no_other_keys(client)
        await contents.check_access(client)
        await contents.check_revisions(client)
    # From 1053a8b on, the recorded server was killed, and has left this file.
    assert not (tmp_path / "data/server.lock").exists()


@pytest.mark.medium
@each_archive("stopped", "audited_keys")
async def test_an_audit_log_is_continued_and_verifies(
    archive: Path, tmp_path: Path, capfdbinary
) -> None:
    unpack(archive, tmp_path)
    log = tmp_path / "data" / "audit.log"
    released = log.read_bytes()
    confirmed = released if log.with_name("audit.log.cursor").exists() else b""
    settings = Settings(password=Contents(archive).admin_password, audit_sink="stdout")
    async with serve_in_memory(tmp_path, settings) as server:
        await server.login()
    assert log.read_bytes().startswith(released)
    assert log.stat().st_size > len(released)
    assert confirmed + capfdbinary.readouterr().out == log.read_bytes()
    verify = [sys.executable, "-m", "vaylix_server", "audit", "verify", f"--data-dir={log.parent}"]
    await asyncio.to_thread(subprocess.run, verify, check=True)


@pytest.mark.medium
@each_archive("audit_logs")
async def test_audit_logs_in_one_directory_keep_their_checkpoints_and_summaries(
    archive: Path, tmp_path: Path
) -> None:
    unpack(archive, tmp_path)
    logs = tmp_path / "logs"
    # Only the owner file shows a further log that the short name is taken.
    for name, checkpoints in (
        ("n3", "audit.log.n3-checkpoints"),
        ("n2", "audit.log.n2-checkpoints"),
        ("n1", "audit.log.checkpoints"),
    ):
        log = logs / f"audit.log.{name}"
        released = read_records(log, count=1000) if log.exists() else []
        async with serve_in_memory(tmp_path / name, Settings(audit_log_path=log)) as server:
            await server.login()
        assert checkpoints_path(log) == logs / checkpoints
        checked = check_log(log, signer=HmacSigner(signing_key(tmp_path / name / "data/audit.key")))
        assert checked.checkpoint.head.sequence > len(released)
        assert read_records(log, count=1000)[: len(released)] == released
    events = [record.event for record in read_records(logs / "audit.log.n1", count=1000)]
    summaries = [event for event in events if event.event_type in AUDIT_SUMMARIES]
    assert {event.event_type for event in summaries} == set(AUDIT_SUMMARIES)
    assert all(int(event.details["count"]) > 0 for event in summaries)


@pytest.mark.medium
@each_archive("audited_keys")
def test_a_search_finds_the_recorded_changes_of_keys_and_passwords(archive, tmp_path):
    def found(*words: str) -> str:
        with (tmp_path / "found").open("w+") as output:
            run_client(server, "report", "audit", *words, password=ADMIN_PASSWORD, stdout=output)
            output.seek(0)
            return output.read()

    unpack(archive, tmp_path)
    with ServerProcess(tmp_path / "data", f"--password={ADMIN_PASSWORD}") as server:
        assert found("app:text", "--key").count("key=app:text port=vtp2") == 3
        assert found("hash:text", "--key").count("key=hash:text port=resp") == 6
        assert "replaced" in found("administrator_password")


@each_archive("stopped")
async def test_a_logical_backup_restores_to_a_new_server(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path / "old")
    contents = Contents(archive)
    async with serve_in_memory(tmp_path, Settings(backup_dir=tmp_path / "old/data/backups")) as new:
        client = await admin_of(new)
        assert isinstance(await client.ask(vtp.BackupVerifyFrom("backup.json")), vtp.Entries)
        restored = await client.ask(vtp.RestoreFrom("backup.json"))
        assert restored == vtp.CountReply(len(contents.values) + len(contents.hashes))
        await contents.check_keys(client)
        await contents.check_no_other_keys(client)
        await contents.check_once_records(client)
        await contents.check_versions(client)


@each_archive("store")
def test_a_store_has_every_key_and_its_revisions_grow(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    recorded = json.loads((tmp_path / "items.json").read_bytes())
    with Store.open(tmp_path / "data") as store:
        items = store.read_prefix(b"")
        assert {item.key.decode(): [item.value.hex(), item.revision] for item in items} == recorded
        store.set(b"upgraded", b"yes")
        assert store.read(b"upgraded").revision > max(item.revision for item in items)
    # Records up to 66e3540 lack this store.
    if (set_back := tmp_path / "set_back").exists():
        with Store.open(set_back, now_ms=lambda: SET_BACK_TO_MS + 1000) as store:
            assert store.ttl(b"expiring") == SET_BACK_TTL_MS - 1000


@each_archive("store_dict")
def test_a_compacted_dictionary_has_every_item(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    with StoreDict.open(tmp_path / "data", json=True) as opened:
        assert dict(opened) == json.loads((tmp_path / "items.json").read_bytes())
        assert [key for key in opened if opened.ttl(key)] == ["expiring"]


def forward_ports(monkeypatch: pytest.MonkeyPatch, forwards: dict[int, int]) -> None:
    """Send the connections of the running loop to other ports than they name."""
    loop = asyncio.get_running_loop()
    connect = loop.create_connection

    def connect_elsewhere(factory, host, port, **options):
        return connect(factory, host, forwards[port], **options)

    monkeypatch.setattr(loop, "create_connection", connect_elsewhere)


async def log_in(port: int, password: str) -> WireClient:
    loop = asyncio.get_running_loop()
    _, client = await loop.create_connection(partial(WireClient, WITH_KINDS), "127.0.0.1", port)
    await client.say_hello()
    assert await client.ask(vtp.Auth("vaylix", password)) == vtp.Ok()
    return client


@pytest.mark.medium
@each_archive("export")
async def test_an_export_imports_with_every_key_value_and_expiry(
    archive: Path, tmp_path: Path
) -> None:
    unpack(archive, tmp_path)
    contents = Contents(archive)
    with ServerProcess(tmp_path / "data") as server:
        run_client(server, "import", tmp_path / "export.jsonl")
        with closing(await log_in(server.address[1], "vaylix")) as client:
            await contents.check_no_other_keys(client)
            await contents.check_exact_expiry(client)


async def wait_for_leader(clients: list[WireClient]) -> WireClient:
    while True:
        for client in clients:
            health = dict((await client.ask(vtp.Health())).pairs)
            if (health[b"role"], health[b"ready"]) == (b"leader", b"true"):
                return client
        await asyncio.sleep(0.02)


@asynccontextmanager
async def run_cluster(
    root: Path,
    monkeypatch: pytest.MonkeyPatch,
    follower_mode: str = "redirect",
    absent: str | None = None,
    **listen: str,
) -> AsyncIterator[tuple[WireClient, list[WireClient]]]:
    """Yield a client of the leader, and one of each node. `listen` has further ports by node."""
    # The log holds the addresses of the nodes, and these ports may be in use now.
    recorded = json.loads((root / "ports.json").read_bytes())
    forwards = dict(zip(recorded.values(), free_ports(len(recorded)), strict=True))
    forward_ports(monkeypatch, forwards)
    async with AsyncExitStack() as stack:
        clients, started = [], {name: port for name, port in recorded.items() if name != absent}
        for name, port in started.items():
            settings = Settings(
                data_dir=root / name,
                port=forwards[port],
                node_id=name,
                cluster_peers=",".join(f"{peer}@127.0.0.1:{at}" for peer, at in recorded.items()),
                password=ADMIN_PASSWORD,
                listen=listen.get(name),
                follower_mode=follower_mode,
            )
            await stack.enter_async_context(compose(settings))
        for port in started.values():
            clients.append(await log_in(port, ADMIN_PASSWORD))
            stack.callback(clients[-1].close)
        yield await wait_for_leader(clients), clients


@pytest.mark.medium
@each_archive("cluster")
async def test_a_cluster_elects_a_leader_has_everything_and_accepts_writes(
    archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpack(archive, tmp_path)
    contents = Contents(archive)
    async with run_cluster(tmp_path, monkeypatch) as (leader, clients):
        await contents.check_no_other_keys(leader)
        # An older cluster first activates a version, and changes its secret.
        while isinstance(await leader.ask(vtp.Read((b"last",))), vtp.ErrorReply):
            await asyncio.sleep(0.02)
        await contents.check_revisions(leader)
        await contents.check_once_records(leader)
        await contents.check_versions(leader)
        assert await leader.ask(vtp.Set(b"upgraded", b"yes")) == vtp.Ok()
        for client in clients:
            while await client.ask(vtp.Get(b"upgraded")) != vtp.Value(b"yes"):
                await asyncio.sleep(0.02)
            await contents.check_keys(client)
            await contents.check_access(client)


@pytest.mark.medium
@pytest.mark.parametrize("archive", [archives("cluster")["79324c4-cluster"]], ids=["version 3"])
async def test_a_majority_activates_the_version_of_the_last_release_before_its_first_write(
    archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpack(archive, tmp_path)
    async with run_cluster(tmp_path, monkeypatch, absent="n3") as (leader, _):
        assert await leader.ask(vtp.Set(b"first", b"write")) == vtp.Ok()
        (item,) = (await leader.ask(vtp.Read((b"first",)))).items
        assert item.revision > 1
        assert await leader.ask(vtp.SetTyped(b"hash", SMALL_HASH, KIND)) == vtp.Ok()
    monkeypatch.undo()
    async with run_cluster(tmp_path, monkeypatch, "serve") as (_, (*_, late)):
        while isinstance(reply := await late.ask(vtp.Read((b"first",))), vtp.ErrorReply):
            await asyncio.sleep(0.02)
        assert reply.items == (item,)
        await Contents(archive).check_keys(late)


@pytest.mark.medium
def test_a_hold_below_that_version_is_refused_before_any_file_changes(tmp_path: Path) -> None:
    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}

    unpack(archives("stopped")["66e3540-stopped"], tmp_path)
    recorded = files()
    flags = (f"--data-dir={tmp_path / 'data'}", "--port=0", "--state-machine-version-max=9")
    command = [sys.executable, "-m", "vaylix_server", *flags]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2
    assert "remove the setting on all nodes" in done.stderr
    assert files() == recorded


@pytest.mark.medium
@each_archive("diverged")
async def test_a_node_that_has_diverged_stays_out_of_service(
    archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpack(archive, tmp_path)
    async with run_cluster(tmp_path, monkeypatch) as (leader, (diverged, *_)):
        assert await leader.ask(vtp.Get(b"value")) == vtp.Value(b"right")
        assert "data_diverged" in (await diverged.ask(vtp.Get(b"value"))).message


@pytest.mark.medium
@each_archive("diverged")
def test_a_backup_avoids_the_snapshots_of_a_node_that_has_diverged(
    archive: Path, tmp_path: Path
) -> None:
    def exported() -> dict[str, object]:
        command = [sys.executable, "-m", "vaylix_server", "backup", "export", OLD, *flags]
        lines = map(json.loads, subprocess.check_output(command).splitlines())
        return {line["key"]: line.get("value") or line["hash"] for line in lines}

    unpack(archive, tmp_path)
    flags = (f"--backup-url={tmp_path}/store", f"--backup-key-file={tmp_path}/backup.key")
    others = {"hash": {"b": "first", "a": ""}, "early": "write", "late": "write"}
    assert exported() == others | {"value": "right"}
    (marker,) = tmp_path.glob("store/*/diverged/*")
    marker.unlink()
    assert exported() == others | {"value": "wrong"}


@pytest.mark.medium
@each_archive("ports")
async def test_a_cluster_replays_the_writes_of_all_ports_and_keeps_its_locks(
    archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpack(archive, tmp_path)
    noted = json.loads((tmp_path / "noted.json").read_bytes())
    hashes = {key: decode_fields(fields) for key, fields in noted.get("hashes", {}).items()}
    (port,) = free_ports(1)
    http = partial(asyncio.to_thread, ask_http, ("127.0.0.1", port))
    async with run_cluster(tmp_path, monkeypatch, "serve", n1=f"consul=127.0.0.1:{port}") as (
        _,
        clients,
    ):
        for client in clients:
            while isinstance(reply := await client.ask(vtp.ReadPrefix(b"")), vtp.ErrorReply):
                await asyncio.sleep(0.02)
            items = {item.key.decode(): item for item in reply.items}
            for key, fields in hashes.items():
                item = items.pop(key)
                assert (item.kind, decode_hash(item.value)) == (KIND, fields)
            keys = {key: [item.value.hex(), item.revision] for key, item in items.items()}
            assert keys == noted["keys"]
        for query, answer in noted["answers"].items():
            assert await http("GET", query) == answer, query
        holder, deleter = (noted["sessions"][name] for name in ("holder", "deleter"))
        assert await http("PUT", f"kv/http/held?acquire={deleter}") is False
        assert await http("PUT", f"session/destroy/{holder}") is True
        assert await http("PUT", f"kv/http/held?acquire={deleter}") is True
        assert await http("PUT", f"session/destroy/{deleter}") is True
        left = ["http/abandoned", "http/flags", "http/plain", "http/released"]
        assert await http("GET", "kv/http/?keys") == left


@pytest.mark.medium
@each_archive("backups")
async def test_a_copy_recovers_the_writes_in_its_archive(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    contents = Contents(archive)
    copy, target = tmp_path / "copy", tmp_path / "new" / "data"
    flags = (f"--key-file={tmp_path / 'storage.key'}", f"--wal-archive-dir={tmp_path / 'archive'}")
    last = run_tool("pitr", "inspect", f"--data-dir={copy}", *flags)["latest_sequence"]
    places = (f"--source-dir={copy}", f"--target-dir={target}")
    run_tool("pitr", "restore", *places, *flags, f"--to-sequence={last}")
    settings = Settings(password=ADMIN_PASSWORD, key_file=tmp_path / "storage.key")
    async with serve_in_memory(target.parent, settings) as server:
        client = await admin_of(server)
        await contents.check_keys(client)
        await contents.check_no_other_keys(client)
        await contents.check_access(client)
        await contents.check_revisions(client)


@pytest.mark.medium
@each_archive("backups")
async def test_a_fetched_dump_verifies_and_restores(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    contents = Contents(archive)
    with ServerProcess(tmp_path / "data") as server:
        for words in (("backup", "verify"), ("restore",)):
            with (tmp_path / "dump.json").open("rb") as dump:
                run_client(server, *words, stdin=dump)
        with closing(await log_in(server.address[1], "vaylix")) as client:
            await contents.check_no_other_keys(client)
            await contents.check_exact_expiry(client)


@pytest.mark.medium
@each_archive("continuous")
@pytest.mark.parametrize("source", ["server", "cluster"])
async def test_a_continuous_backup_restores_keys_and_users(archive, source, tmp_path):
    unpack(archive, tmp_path)
    contents = Contents(archive, f"{source}/revisions.json")
    flags = (f"--backup-url={tmp_path}/{source}/store", f"--backup-key-file={tmp_path}/backup.key")
    run_tool("backup", "restore", OLD, *flags, f"--target-dir={tmp_path / 'data'}")
    async with serve_in_memory(tmp_path, Settings(password=contents.admin_password)) as server:
        client = await admin_of(server)
        await contents.check_no_other_keys(client)
        await contents.check_exact_expiry(client)
        await contents.check_access(client)
        await contents.check_revisions(client)
        await contents.check_once_records(client)


def unpack_backfilled(archive: Path, site: Site, source: str) -> dict[str, str]:
    """Point the site to the store of a source, and return the times that its backfills cover."""
    unpack(archive, site.path)
    site.store = site.path / source / "store"
    return json.loads((site.path / source / "times.json").read_bytes())


def exported_keys(site: Site, *flags: str) -> set[str]:
    done = site.tool("export", *flags)
    assert done.exit_code == 0, done.output
    return {json.loads(line)["key"] for line in done.stdout.splitlines()}


@pytest.mark.medium
@each_archive("backfilled")
@pytest.mark.parametrize("source", ["server", "cluster"])
async def test_a_backup_restores_to_times_that_only_backfills_cover(archive, source, site):
    times = unpack_backfilled(archive, site, source)
    contents = Contents(archive, f"{source}/revisions.json")
    # `verify` also fails for the age of the record, but only after all other checks.
    done = site.tool("verify")
    assert done.exit_code == 0 or "the backup is intact, but" in done.stderr, done.output
    assert site.exported("--to-time", times["early"]) == {"gone": "early"}
    assert site.exported(OLD, "--deleted-since", times["whole"]) == {"last": "write"}
    done = site.restore("--to-time", times["whole"])
    assert done.exit_code == 0, done.output
    async with serve_in_memory(site.path / "restored", Settings(password=ADMIN_PASSWORD)) as server:
        client = await admin_of(server)
        await contents.check_no_other_keys(client)
        await contents.check_exact_expiry(client)
        await contents.check_access(client)
        await contents.check_revisions(client)
        await contents.check_once_records(client)
    for backfill in [*site.store.rglob("*.backfill")]:
        backfill.unlink()
    for time in (times["early"], times["whole"]):
        assert "ENG-012" in site.tool("export", "--to-time", time).stderr


@pytest.mark.medium
@each_archive("backfilled")
async def test_an_upgraded_server_continues_a_backup_with_backfills_without_a_gap(archive, site):
    times = unpack_backfilled(archive, site, "server")
    assert "ENG-012" in site.tool("export", "--to-time", times["missed"]).stderr
    async with site.server("server") as client:
        await site.write(client, b"upgraded")
    assert site.tool("list").stdout.count("restorable from") == 1
    contents = Contents(archive, "server/revisions.json")
    keys = {key.decode() for key in (*contents.values, *contents.hashes)} - {"last"}
    assert exported_keys(site, "--to-time", times["down"]) == keys
    assert exported_keys(site, "--to-time", times["missed"]) == keys | {"newest", "missed"}
    assert exported_keys(site) == keys | {"newest", "k"}


@each_archive("backfilled")
def test_a_backup_reports_its_first_upload_after_retention_has_removed_it(archive, site):
    def first_upload_ms() -> int:
        files = BackupFiles(DirectoryStore(site.store), read_key(site.key))
        (life,) = lifetimes(read_databases(files)).values()
        return life.first_upload_ms

    unpack_backfilled(archive, site, "server")
    (base,) = site.store.glob("*/000001-*/*.base")
    shutil.rmtree(base.parent)
    assert first_upload_ms() == int(base.name.split("-")[2])


@pytest.mark.medium
@each_archive("evicted")
async def test_evictions_are_replayed_and_differ_from_deletes_in_a_backup(archive, site):
    unpack(archive, site.path)
    noted = json.loads((site.path / "noted.json").read_bytes())
    # Without the quota, only the log can remove keys.
    async with serve_in_memory(site.path, Settings(password=ADMIN_PASSWORD)) as server:
        pairs = (await (await admin_of(server)).ask(vtp.List())).pairs
    assert {key.decode(): value.decode() for key, value in pairs} == noted["kept"]
    assert site.exported(OLD) == noted["kept"]
    assert site.exported(OLD, "--deleted-since", noted["since"]) == noted["deleted"]
    assert " evicted" in site.tool("history", min(noted["evicted"])).stdout


@pytest.mark.long
@each_archive("restored")
async def test_a_backup_with_a_restored_database_restores_again(archive: Path, tmp_path: Path):
    unpack(archive, tmp_path)
    contents = Contents(archive)
    flags = (f"--backup-url={tmp_path}/store", f"--backup-key-file={tmp_path}/backup.key")
    run_tool("backup", "restore", OLD, *flags, f"--target-dir={tmp_path}/new/data")
    if (tmp_path / "pitr/data/ancestry.json").exists():
        url = f"--backup-url={tmp_path}/pitr/store"
        run_tool("backup", "restore", OLD, url, flags[1], f"--target-dir={tmp_path}/pitr/new")
    settings = Settings(password=contents.admin_password)
    async with serve_in_memory(tmp_path / "new", settings) as server:
        client = await admin_of(server)
        await contents.check_no_other_keys(client)
        await contents.check_access(client)


@pytest.mark.medium
@each_archive("nodes")
async def test_nodes_have_every_command_and_member_and_accept_proposals(
    archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpack(archive, tmp_path)
    recorded = json.loads((tmp_path / "nodes.json").read_bytes())
    ports, peers, members = recorded["ports"], recorded["peers"], recorded["members"]
    forwards = dict(zip(ports.values(), free_ports(len(ports)), strict=True))
    forward_ports(monkeypatch, forwards)
    journals = {name: Journal() for name in ports}
    nodes = {
        name: Node(
            journals[name],
            directory=tmp_path / name,
            node_id=name,
            secret=recorded["secret"],
            peers=peers if name in peers else None,
            listen=f"127.0.0.1:{forwards[port]}",
        )
        for name, port in ports.items()
    }
    (removed,) = set(ports) - set(members)
    async with AsyncExitStack() as stack:
        with pytest.raises(NodeStoppedError, match="removed"):
            await stack.enter_async_context(nodes.pop(removed))
        for name, node in nodes.items():
            await stack.enter_async_context(node)
            assert journals[name].commands, "the snapshot is not restored"
        commands = recorded["commands"]
        for name, node in nodes.items():
            commands.append(name.encode().hex())
            assert await node.propose(name.encode()) == len(commands)
        for name, node in nodes.items():
            await node.read_barrier()
            assert (journals[name].commands, node.members) == (commands, members)
