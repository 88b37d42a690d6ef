"""Writes data with the installed release, and notes what a later release has to find in it.

python write_data.py TARGET PART...
"""

import asyncio
import base64
import json
import os
import runpy
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import msgspec
import redis

import vaylix_protocol as vtp
from vaylix_client.blocking import connect
from vaylix_node import Node, NodeStoppedError
from vaylix_protocol.hashes import KIND, encode_hash
from vaylix_server.backups.continuous.files import BackupFiles
from vaylix_server.backups.continuous.names import read_key
from vaylix_server.backups.continuous.recovery.restore import read_databases
from vaylix_server.builtin.backup_directory import DirectoryStore
from vaylix_server.testing import ClusterProcesses, ServerProcess, SocketClient, free_ports
from vaylix_storage import Store, StoreDict, make_entry

POSTGRES_SUPPORT = Path(__file__).parents[1] / "support/postgres.py"
COCKROACH_SUPPORT = Path(__file__).parents[1] / "support/cockroach.py"
LOCAL_CLUSTER_SUPPORT = Path(__file__).parents[1] / "support/local_cluster.py"
# The newest record whose tables need `vaylix engine upgrade`.
BEFORE_UPGRADES = Path(__file__).parent / "releases/69f1eaf"
CENTURY = vtp.Expiration(vtp.TimeUnit.SECONDS, 100 * 365 * 24 * 3600)
CENTURY_MS = CENTURY.amount * 1000
# That of `ClusterProcesses`.
ADMIN_PASSWORD = "secret"
LISTEN = "--listen=resp=127.0.0.1:0"
# The flags of a server that `write` can use.
FLAGS = (f"--password={ADMIN_PASSWORD}", LISTEN)
MAINTENANCE_REASON = "recorded"
PASSWORDS = {
    "vaylix": ADMIN_PASSWORD,
    "ann": "changed-password-2",
    "žofie": "日本語passwort-three3",
}
ACCESS_QUERIES = (
    "show users",
    "show roles",
    "show grants for user ann",
    "show grants for user žofie",
    "show grants for role reader",
    "show grants for role writer",
    "show grants for role early_monitor",
    "show grants for role late_monitor",
)
# The tests repeat these, and a record matches only the same request: never change one.
ONCE_REQUESTS = {
    key: vtp.Atomic((), (command,), vtp.Once(key, CENTURY_MS))
    for key, command in (
        (b"once:early", vtp.Add(b"sum", 5, CENTURY_MS)),
        (b"once:late", vtp.Add(b"sum", 2)),
    )
}

SMALL_HASH = encode_hash({b"b": b"first", b"a": b""})
IN_A_CENTURY_MS = time.time_ns() // 1_000_000 + CENTURY_MS
# The wall clock of the store whose time is ahead, and the lifetime of its key.
SET_BACK_TO_MS, SET_BACK_TTL_MS = 1_700_000_000_000, 5000


def monitors_without_passwords(prefix: str) -> Iterator[vtp.Command]:
    role = f"{prefix}_monitor"
    yield vtp.CreateRole(role)
    yield vtp.GrantPermission("monitor", "*", role)
    for method in ("certificate", "token"):
        yield vtp.CreateUser(f"{prefix}:{method}", method)
        yield vtp.GrantRole(role, f"{prefix}:{method}")


# Where there is a snapshot, it holds these.
EARLY_WRITES = [
    vtp.Set(b"app:text", b"v1"),
    vtp.Set(b"app:text", b"v2"),
    vtp.Set("ключ".encode(), bytes(range(256))),
    vtp.Set("app:名前".encode(), 'two "lines"\nof žofie'.encode()),
    vtp.MSet(((b"empty", b""), (b"old name", b"moved"), (b"deleted", b"x"), (b"taken", b"x"))),
    vtp.Set(b"large", b"0123456789" * 500),
    vtp.Set(b"expiring", b"early", expiration=CENTURY),
    vtp.Set(b"persisted", b"kept", expiration=CENTURY),
    vtp.Incr(b"counter"),
    ONCE_REQUESTS[b"once:early"],
    vtp.SetTyped(b"hash:binary", encode_hash({b"\xff": bytes(range(256)), b"": b"\x00"}), KIND),
    vtp.SetTyped(b"hash:expiring", encode_hash({b"early": b"1"}), KIND, IN_A_CENTURY_MS),
    *(vtp.SetTyped(key, SMALL_HASH, KIND) for key in (b"hash:old name", b"was a hash")),
    vtp.Set(b"hash:was a string", b"x"),
    vtp.CreateUser("ann", "first-password-1"),
    vtp.CreateUser("dropped", "first-password-1"),
    vtp.CreateRole("reader"),
    vtp.CreateRole("dropped"),
    vtp.GrantPermission("read", "app:*", "reader"),
    vtp.GrantPermission("write", "*", "reader"),
    vtp.GrantRole("reader", "ann"),
    *monitors_without_passwords("early"),
]
# These are in the log behind it.
LATE_WRITES = [
    vtp.Set(b"expired", b"x", expiration=vtp.Expiration(vtp.TimeUnit.MILLISECONDS, 1)),
    vtp.Set(b"app:text", b"v3", if_version=2),
    vtp.SetNx(b"app:new", b"once"),
    vtp.Expire(b"app:new", CENTURY.amount),
    vtp.Persist(b"persisted"),
    vtp.Del((b"deleted",)),
    vtp.GetDel(b"taken"),
    vtp.Rename(b"old name", b"new name"),
    *(vtp.Multi(), vtp.Incr(b"counter"), vtp.Incr(b"counter"), vtp.Decr(b"counter"), vtp.Exec()),
    ONCE_REQUESTS[b"once:late"],
    vtp.Atomic(
        (vtp.RevisionGuard(b"guarded", 0), vtp.ValueGuard(b"app:text", b"v3")),
        (vtp.Set(b"guarded", b"held"), vtp.ExpireMs(b"guarded", CENTURY_MS)),
    ),
    vtp.Atomic((vtp.RevisionGuard(b"guarded", 0),), (vtp.Set(b"guarded", b"not applied"),)),
    vtp.SetTyped(b"hash:expiring", SMALL_HASH, KIND, None),
    vtp.SetTyped(b"hash:expired", SMALL_HASH, KIND, 1),
    vtp.Rename(b"hash:old name", b"hash:new name"),
    # A table keeps the outdated kind in this row, and the value could be that of a hash.
    vtp.Set(b"was a hash", SMALL_HASH),
    vtp.Atomic(
        (vtp.ValueGuard(b"hash:was a string", b"x"),),
        (vtp.SetTyped(b"hash:was a string", SMALL_HASH, KIND, IN_A_CENTURY_MS),),
    ),
    vtp.AlterUserPassword("ann", PASSWORDS["ann"]),
    vtp.CreateUser("žofie", PASSWORDS["žofie"]),
    vtp.CreateRole("writer"),
    vtp.GrantPermission("write", "app:*", "writer"),
    vtp.RevokePermission("write", "*", "reader"),
    vtp.GrantRole("writer", "žofie"),
    vtp.GrantRole("reader", "žofie"),
    vtp.DropUser("dropped"),
    vtp.DropRole("dropped"),
    *monitors_without_passwords("late"),
    vtp.Set(b"last", b"write"),
]
EARLY_REDIS_WRITES = (
    "HSET hash:text name žofie 名前 two visits 1 removed x",
    # Above 128 fields, a hash has pages.
    "HSET hash:paged " + " ".join(f"f{number} {number}" for number in range(140)),
)
LATE_REDIS_WRITES = (
    *("HINCRBY hash:text visits 2", "HDEL hash:text removed", f"EXPIRE hash:text {CENTURY.amount}"),
    "HSET hash:paged f0 changed",
    *("HSETNX hash:text name ignored", "HSETNX hash:text added once", "HDEL hash:paged f1 f139"),
    # The replay of this edit splits pages.
    "HSET hash:paged " + " ".join(f"g{number} {number}" for number in range(140)),
    *("HSET hash:emptied f v", "HDEL hash:emptied f"),
)
# The log commands of state machine versions 8 to 10, with their replies.
REDIS_COMMANDS = (
    ("APPEND edited abc", ":3"),
    ("SETRANGE edited 5 xy", ":7"),
    (f"EXPIRE edited {CENTURY.amount} NX", ":1"),
    ("MULTI", "+OK"),
    *((f"{name} edited", "+QUEUED") for name in ("STRLEN", "TYPE", "INCR")),
    ("APPEND edited z", "+QUEUED"),
    ("EXEC", "*4\r\n:7\r\n+string\r\n-ERR value is not an integer or out of range\r\n:8"),
    ("HSET hash b 1 a 2", ":2"),
    ("MULTI", "+OK"),
    *((command, "+QUEUED") for command in ("HINCRBY hash a 3", "APPEND edited h")),
    ("EXEC", "*2\r\n:5\r\n:9"),
    ("""EVAL "return redis.call('HSET', KEYS[1], 'c', 'script')" 1 hash""", ":1"),
    ("MULTI", "+OK"),
    *((command, "+QUEUED") for command in ("HSETNX hash d 4", "HGET hash d", "HLEN hash")),
    *((command, "+QUEUED") for command in ("HDEL hash d", "HGETALL missing")),
    ("EXEC", "*5\r\n:1\r\n$1\r\n4\r\n:4\r\n:1\r\n*0"),
)
# The answers of the HTTP port to these are recorded. No key that they show changes with time.
HTTP_QUERIES = ("kv/http/?recurse", "session/list")
# A little less than the log after which a node takes a snapshot.
NODE_PADDING_BYTES = (4096 - 4) * 1024
# More than one file of the continuous backup takes.
BACKFILL_PADDING = [*[vtp.Set(b"padding", bytes(128 * 1024))] * 72, vtp.Del((b"padding",))]
# More than the records of slow commands in a second, and than those of one error in a period.
FLOOD_COUNT = 150
FAILING_RESTORE = vtp.Restore("no dump")
AUDIT_SUMMARIES = ("slow_commands_suppressed", "audit_events_suppressed")


class Journal:
    """A state machine for `Node`. It reads recorded snapshots: never change their format."""

    def __init__(self, *, is_chunked: bool = False) -> None:
        self.commands: list[str] = []
        self._is_chunked = is_chunked

    def apply(self, command: bytes) -> int:
        if len(command) < NODE_PADDING_BYTES:
            self.commands.append(command.hex())
        return len(self.commands)

    def snapshot(self) -> bytes | Iterator[bytes]:
        if self._is_chunked:
            return map(bytes.fromhex, self.commands)
        return json.dumps(self.commands).encode()

    def restore(self, snapshot: bytes | Iterator[bytes]) -> None:
        is_whole = isinstance(snapshot, bytes)
        self.commands = json.loads(snapshot) if is_whole else [each.hex() for each in snapshot]


def run_client(
    server: ServerProcess, *arguments: str | Path, password: str = "vaylix", **streams: object
) -> None:
    """Run `vaylix-client` as the administrator."""
    url = "vaylix://vaylix:{}@{}:{}".format(password, *server.address)
    program = Path(sys.executable).with_name("vaylix-client")
    subprocess.run([program, f"--url={url}", *arguments], check=True, **streams)


def run_tool(*words: object, **variables: str) -> dict[str, str]:
    """Run an offline tool; return the fields of its report."""
    command = [sys.executable, "-m", "vaylix_server", *map(str, words)]
    report = subprocess.check_output(command, text=True, env=os.environ | variables)
    return dict(word.split("=", 1) for word in report.split() if "=" in word)


def ask_http(address: tuple[str, int], method: str, path: str, body: bytes = b"") -> object:
    with closing(HTTPConnection(*address, timeout=60)) as connection:
        token = {"X-Consul-Token": f"vaylix:{ADMIN_PASSWORD}"}
        connection.request(method, f"/v1/{path}", body, token)
        response = connection.getresponse()
        content = response.read()
    assert response.status == 200, (path, content)
    return json.loads(content)


def dump_ahead(*entries: dict[str, object]) -> str:
    """Return a dump whose restore logs `AdvanceRevisions`, with a lead of a century."""
    now_ms = time.time_ns() // 1_000_000
    header = {"version": 2, "created_at_ms": now_ms, "source_engine_version": 3}
    source = {"source_sequence": 1, "source_revision": (now_ms + CENTURY_MS) * 1024}
    return json.dumps(header | source | {"entries": entries})


def ask(client: SocketClient, command: vtp.Command) -> vtp.Reply:
    reply = client.ask(command)
    assert not isinstance(reply, vtp.ErrorReply), (command, reply)
    return reply


def admin_of(server: ServerProcess) -> SocketClient:
    client = server.client()
    client.login(password=ADMIN_PASSWORD)
    return client


def redis_of(server: ServerProcess) -> redis.Redis:
    address = server.address_of("resp")
    return redis.Redis(*address, password=ADMIN_PASSWORD, socket_timeout=60, retry=None)


def read_hashes(server: ServerProcess) -> dict[str, dict[str, str]]:
    """Return the fields of all hashes as the Redis port shows them, in hexadecimal digits."""
    with redis_of(server) as client:
        hashes = {key: client.hgetall(key) for key in sorted(client.scan_iter("hash*"))}
    return {
        key.decode(): {name.hex(): value.hex() for name, value in fields.items()}
        for key, fields in hashes.items()
    }


def write(server: ServerProcess, root: Path, *, has_snapshot: bool, has_lead: bool = True) -> None:
    """Also note in `revisions.json` what depends on the time, and so differs between archives."""
    first = vtp.SetTyped(b"hash:restored", SMALL_HASH, KIND)
    if has_lead:
        entry = {"key": first.key.decode(), "expires_at_ms": None, "version": 1, "kind": KIND}
        entry["typed_value_base64"] = base64.b64encode(first.value).decode()
        first = vtp.Restore(dump_ahead(entry))
    early = [first, *EARLY_WRITES, *EARLY_REDIS_WRITES]
    keys, once = set(), {}
    with admin_of(server) as client, redis_of(server) as redis_client:
        for command in [*early, *[vtp.Save()] * has_snapshot, *LATE_REDIS_WRITES, *LATE_WRITES]:
            if isinstance(command, str):
                redis_client.execute_command(*command.split())
                continue
            reply = ask(client, command)
            if isinstance(command, vtp.Atomic) and command.once is not None:
                record = ask(client, vtp.Get(command.once.key)).data
                once[command.once.key.decode()] = {
                    "record": record.hex(),
                    "revision": reply.revision,
                    "sum": reply.results[0].value,
                }
        cursor = None
        while cursor != 0:
            page = ask(client, vtp.Scan(cursor or 0, None, 100))
            cursor, keys = page.cursor, keys | set(page.keys)
        items = ask(client, vtp.Read(tuple(sorted(keys)))).items
    revisions = {item.key.decode(): item.revision for item in items if item.revision}
    expiry = {item.key.decode(): item.expires_at_ms for item in items if item.revision}
    timed = {"keys": revisions, "once": once, "expires_at_ms": expiry}
    (root / "revisions.json").write_text(json.dumps(timed))


def write_and_kill(root: Path, *, has_snapshot: bool) -> None:
    with ServerProcess(root / "data", *FLAGS) as server:
        write(server, root, has_snapshot=has_snapshot)
        server.kill()


def write_to_engine(
    root: Path, url: str, *, is_shared: bool = False, is_encrypted: bool = False
) -> None:
    """With `is_shared`, upgrade the tables, share the users, and leave cluster maintenance on."""
    flags = ["--data-engine=postgres", f"--data-engine-url={url}"]
    if is_shared:
        run_tool(*flags, "engine", "upgrade")
        flags.append("--share-users")
    if is_encrypted:
        flags.append(f"--data-engine-key-file={root / 'engine.key'}")
        run_tool(*flags, "engine", "encrypt")
    # Also the time limit of the engine, and the machine may be busy.
    timeout_flag = "--replication-ack-timeout-ms=20000"
    with ServerProcess(root / "data", *FLAGS, *flags, timeout_flag) as server:
        # The revisions of an engine come from its database.
        write(server, root, has_snapshot=False, has_lead=False)
        if is_shared:
            with admin_of(server) as client:
                ask(client, vtp.ClusterMaintenanceOn(MAINTENANCE_REASON))


def tables_before_upgrades(part: str) -> str:
    """Return the statements that create the empty tables of an earlier release."""
    with tarfile.open(BEFORE_UPGRADES / f"{part}.tar.xz") as archive:
        lines = archive.extractfile("table.sql").read().decode().splitlines(keepends=True)
    return "".join(line for line in lines if not line.startswith("INSERT "))


def snapshot_and_log(root: Path) -> None:
    # Killed, since a clean stop would take another snapshot.
    write_and_kill(root, has_snapshot=True)


def log_only(root: Path) -> None:
    write_and_kill(root, has_snapshot=False)


def stopped(root: Path) -> None:
    """Also leave a logical backup and the cursor of an audit sink in the data directory."""
    with ServerProcess(root / "data", *FLAGS, "--audit-commands", "--audit-sink=stdout") as server:
        write(server, root, has_snapshot=True)
        with admin_of(server) as client:
            ask(client, vtp.BackupTo("backup.json"))
    assert (root / "data/audit.log.cursor").exists()


@contextmanager
def example_backend() -> Iterator[dict[str, str]]:
    """Yield the variables with which a program finds the release's backend on SQLite."""
    sources = Path(sys.prefix).with_name("examples") / "plugins/vaylix-example/src"
    with tempfile.TemporaryDirectory() as site:
        (metadata := Path(site, "vaylix_example-1.dist-info")).mkdir()
        (metadata / "METADATA").write_text("Name: vaylix-example\nVersion: 1\n")
        (metadata / "entry_points.txt").write_text("[vaylix.server]\nsqlite=vaylix_example.sqlite")
        yield {"PYTHONPATH": f"{site}:{sources}"}


def plugin_backend(root: Path) -> None:
    """Kill a server on the example backend, which leaves its marker and lock file."""
    flags = (*FLAGS, "--storage-backend=sqlite")
    with (
        example_backend() as environment,
        ServerProcess(root / "data", *flags, environment=environment) as server,
    ):
        write(server, root, has_snapshot=True)
        server.kill()
    assert (root / "data/server.lock").exists()


def audited_keys(root: Path) -> None:
    """Leave an audit log with records of keys, and that of a new administrator's password."""
    with ServerProcess(root / "data", "--password=earlier"):
        pass
    with ServerProcess(root / "data", *FLAGS, "--audit-keys=app:*,hash:text") as server:
        write(server, root, has_snapshot=False)
    log = (root / "data/audit.log").read_text()
    assert all(event_type in log for event_type in ("key_change", "administrator_password"))


def flood(server: ServerProcess) -> None:
    """Send more slow commands, and more failing ones, than the audit log records one by one."""
    with ExitStack() as stack:
        clients = [stack.enter_context(server.client()) for _ in range(FLOOD_COUNT)]
        # The server then finds all requests together, and each waits for the others.
        server.signal(signal.SIGSTOP)
        for client in clients:
            client.send([vtp.Set(b"text", b"x")])
        server.signal(signal.SIGCONT)
        assert all(client.receive() == vtp.Ok() for client in clients)
        for _ in range(FLOOD_COUNT):
            assert isinstance(clients[0].ask(FAILING_RESTORE), vtp.ErrorReply)


def audit_logs(root: Path) -> None:
    """Kill two servers whose audit logs differ only in their suffix. The first has summaries."""
    (logs := root / "logs").mkdir()
    for name in ("n1", "n2"):
        flags = (f"--audit-log-path={logs}/audit.log.{name}", "--disable-auth")
        # A stop writes the summaries and a checkpoint.
        with ServerProcess(root / name / "data", *flags, "--slow-command-threshold-ms=1") as server:
            with server.client() as client:
                assert isinstance(client.ask(FAILING_RESTORE), vtp.ErrorReply)
            if name == "n1":
                flood(server)
        with ServerProcess(root / name / "data", *flags) as server:
            server.kill()
    assert all(summary in (logs / "audit.log.n1").read_text() for summary in AUDIT_SUMMARIES)
    assert (logs / "audit.log.checkpoints.owner").exists()
    assert (logs / "audit.log.n2-checkpoints").exists()


def cluster(root: Path) -> None:
    """Stop one follower cleanly and kill the other nodes."""
    ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
    with ClusterProcesses(root, "--write-ack-mode=all", LISTEN, ports=ports) as nodes:
        leader = nodes.wait_for_leader()
        followers = sorted(set(ports) - {leader})
        for name in followers:
            nodes.wait_until_current(name)
        write(nodes.nodes[leader], root, has_snapshot=True)
        nodes.nodes[followers[0]].stop()
        nodes.nodes[leader].kill()
        nodes.nodes[followers[1]].kill()
    (root / "ports.json").write_text(json.dumps(ports))


def write_over_resp(address: tuple[str, int]) -> None:
    """Log the CLEAR of FLUSHDB twice: once it clears, and once it spares database 1."""
    commands = (
        f"AUTH vaylix {ADMIN_PASSWORD}",
        *("SET cleared x", "FLUSHDB"),
        *("SELECT 1", "SET spared one", "SELECT 0", "SET flushed x", "FLUSHDB", "SET redis zero"),
    )
    with socket.create_connection(address, timeout=60) as connection:
        replies = connection.makefile("rb")
        for command in commands:
            connection.sendall(f"{command}\r\n".encode())
            assert replies.readline() == b"+OK\r\n", command
        for command, reply in REDIS_COMMANDS:
            connection.sendall(f"{command}\r\n".encode())
            assert replies.read(len(reply) + 2) == f"{reply}\r\n".encode(), command


def write_over_http(address: tuple[str, int]) -> dict[str, str]:
    """Return the ids of the sessions by their names."""
    sessions = {}
    for name, fields in {
        "holder": {"LockDelay": "0s"},
        "deleter": {"Behavior": "delete", "LockDelay": "7s"},
        "destroyed": {"LockDelay": "0s"},
    }.items():
        body = json.dumps({"Name": name} | fields).encode()
        sessions[name] = ask_http(address, "PUT", "session/create", body)["ID"]
    for path in (
        "kv/http/plain",
        f"kv/http/flags?flags={2**64 - 1}",
        "kv/http/held?flags=7&acquire={holder}",
        "kv/http/released?acquire={holder}",
        "kv/http/released?release={holder}",
        "kv/http/ephemeral?acquire={deleter}",
        "kv/http/abandoned?acquire={destroyed}",
        "session/destroy/{destroyed}",
    ):
        assert ask_http(address, "PUT", path.format(**sessions), b"\xffvalue") is True, path
    return sessions


def new_origin(address: tuple[str, int]) -> bytes:
    settings = vtp.ConnectionSettings(capabilities=vtp.Capabilities.RECOVERY)
    protocol = vtp.Connection(vtp.Role.CLIENT, settings)
    with socket.create_connection(address, timeout=60) as connection:
        connection.sendall(protocol.hello())
        (hello,) = protocol.receive_data(connection.recv(4096))
    return hello.server_id


def write_with_sources(address: tuple[str, int]) -> None:
    """Write as a client that recovers outcomes, and as one that does not. Then close an origin."""
    with connect("vaylix://vaylix:{}@{}:{}".format(ADMIN_PASSWORD, *address)) as recovering:
        recovering.incr("count")
        with recovering.pipeline() as pipeline:
            pipeline.incr("count")
            pipeline.get("count")
            pipeline.incr("count")
    with SocketClient(address) as client:
        client.login(password=ADMIN_PASSWORD)
        client.ask_all([vtp.Incr(b"count"), vtp.Get(b"count"), vtp.Ping(), vtp.Incr(b"count")])
        ask(client, vtp.Recover(new_origin(address), bytes(16), 0))


def ports(root: Path) -> None:
    """Write through every port of a cluster, and kill it, so that only the log has the writes."""
    numbers = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
    flags = ("--write-ack-mode=all", "--follower-mode=serve")
    listen = "--listen=resp=127.0.0.1:0,consul=127.0.0.1:0"
    with ClusterProcesses(root, *flags, listen, ports=numbers) as nodes:
        leader = nodes.wait_for_leader()
        followers = sorted(set(numbers) - {leader})
        for name in followers:
            nodes.wait_until_current(name)
        follower = nodes.nodes[followers[0]]
        write_over_resp(follower.address_of("resp"))
        http = follower.address_of("consul")
        sessions = write_over_http(http)
        for node in (follower, nodes.nodes[leader]):
            write_with_sources(node.address)
        answers = {query: ask_http(http, "GET", query) for query in HTTP_QUERIES}
        with nodes.admin(leader) as client:
            items = ask(client, vtp.ReadPrefix(b"")).items
        hashes = read_hashes(follower)
        for node in nodes.nodes.values():
            node.kill()
    keys = {item.key.decode(): [item.value.hex(), item.revision] for item in items}
    noted = {"keys": keys, "hashes": hashes, "sessions": sessions, "answers": answers}
    (root / "noted.json").write_text(json.dumps(noted))
    (root / "ports.json").write_text(json.dumps(numbers))


def backups(root: Path) -> None:
    """Leave a fetched dump, and an early copy with the archive of all writes and a moved key."""
    data, key = root / "data", root / "storage.key"
    with ServerProcess(data):
        pass
    run_tool("keys", "rewrap", f"--data-dir={data}", f"--new-key-file={key}")
    flags = (f"--key-file={key}", f"--wal-archive-dir={root / 'archive'}")
    short_log = ("--wal-retain-segments=0", "--snapshot-retain=1")
    with ServerProcess(data, *FLAGS, *flags, *short_log) as server, admin_of(server) as client:
        run_tool("storage", "copy", f"--data-dir={data}", flags[0], f"--target-dir={root}/copy")
        write(server, root, has_snapshot=True)
        with (root / "dump.json").open("wb") as dump:
            run_client(server, "backup", password=ADMIN_PASSWORD, stdout=dump)
        ask(client, vtp.Save())
    shutil.rmtree(data)


def new_backup_key(root: Path) -> Path:
    (key := root / "backup.key").touch(0o600)
    key.write_text(secrets.token_hex(32))
    return key


def new_store(root: Path) -> Path:
    (store := root / "store").mkdir(parents=True, exist_ok=True)
    return store


def wait_for_chains(store: Path, count: int) -> None:
    while len({path.parent for path in store.rglob("*.log")}) < count:
        time.sleep(0.05)


def wait_for_replaced_piece(store: Path) -> None:
    seen = set()
    while seen <= (pieces := set(store.rglob("*.log"))):
        seen = pieces
        time.sleep(0.05)


def continuous(root: Path) -> None:
    """Leave the continuous backups of a server, with a chain for each start, and of a cluster."""
    key = new_backup_key(root)

    def flags(name: str) -> tuple[str, ...]:
        return f"--backup-url={new_store(root / name)}", f"--backup-key-file={key}"

    with tempfile.TemporaryDirectory() as data:
        with ServerProcess(Path(data), *FLAGS, *flags("server")) as server:
            wait_for_chains(root / "server", 1)
            write(server, root / "server", has_snapshot=True)
        with ServerProcess(Path(data), *FLAGS, *flags("server"), "--backup-interval-seconds=1"):
            wait_for_replaced_piece(root / "server")
    with (
        tempfile.TemporaryDirectory() as home,
        ClusterProcesses(Path(home), "--write-ack-mode=all", LISTEN, *flags("cluster")) as nodes,
    ):
        wait_for_chains(root / "cluster", 3)
        leader = nodes.nodes[nodes.wait_for_leader()]
        write(leader, root / "cluster", has_snapshot=True)
        # A clean stop uploads the last writes.
        assert leader.stop() == 0


def time_between_writes() -> str:
    """Return a value for `--to-time`. The pauses allow for log time that is off the wall clock."""
    time.sleep(0.2)
    now = datetime.now(UTC)
    time.sleep(0.2)
    return now.isoformat(timespec="milliseconds")


def write_for_backfills(server: ServerProcess, root: Path) -> dict[str, str]:
    """Write more than one backfill takes, and return a time in the first and one in the last.

    At the time `early`, there is only the key `gone`. At `whole`, there is what `write` leaves.
    """
    with admin_of(server) as client:
        ask(client, vtp.Set(b"gone", b"early"))
        times = {"early": time_between_writes()}
        for command in (vtp.Del((b"gone",)), *BACKFILL_PADDING):
            ask(client, command)
        write(server, root, has_snapshot=False)
        times["whole"] = time_between_writes()
        ask(client, vtp.Del((b"last",)))
    return times


def wait_for_first_upload_time(store: Path, key: Path) -> None:
    """Wait for a head with `begun_ms`, which a node learns before it first prunes."""
    files = BackupFiles(DirectoryStore(store), read_key(key))
    while True:
        (database,) = read_databases(files).values()
        # By the stored keys, which all releases share.
        heads = msgspec.to_builtins(database.heads).values()
        if any(head["origin"].get("begun_ms") for head in heads):
            return
        time.sleep(0.2)


def backfill_server(root: Path, key: Path) -> dict[str, str]:
    """Leave three chains, and a data directory with writes that the backup still lacks."""
    data, store = root / "data", new_store(root)
    backup = (f"--backup-url={store}", f"--backup-key-file={key}")
    with ServerProcess(data, *FLAGS, *backup):
        wait_for_chains(store, 1)
    with ServerProcess(data, *FLAGS) as server:
        times = write_for_backfills(server, root)
    with ServerProcess(data, *FLAGS, *backup, "--backup-interval-seconds=1"):
        wait_for_first_upload_time(store, key)
    # An empty backfill covers this time.
    times["down"] = time_between_writes()
    short_log = ("--wal-retain-segments=0", "--snapshot-retain=1")
    with ServerProcess(data, *FLAGS, *backup, *short_log) as server, admin_of(server) as client:
        wait_for_chains(store, 3)
        # The snapshot removes the padding from the log.
        ask(client, vtp.Set(b"newest", b"upload"))
        ask(client, vtp.Save())
    with ServerProcess(data, *FLAGS) as server, admin_of(server) as client:
        ask(client, vtp.Set(b"missed", b"write"))
        times["missed"] = time_between_writes()
        ask(client, vtp.Del((b"missed",)))
    assert [len([*chain.glob("*.backfill")]) for chain in sorted(store.glob("*/*"))] == [0, 2, 1]
    return times


def backfill_cluster(root: Path, key: Path) -> dict[str, str]:
    """Leave two chains of each node. The backfills of the later ones overlap."""
    store, ports = new_store(root), dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
    backup = (f"--backup-url={store}", f"--backup-key-file={key}")
    with tempfile.TemporaryDirectory() as home:
        start = partial(ClusterProcesses, Path(home), "--write-ack-mode=all", LISTEN, ports=ports)
        with start(*backup):
            wait_for_chains(store, 3)
        with start() as nodes:
            times = write_for_backfills(nodes.nodes[nodes.wait_for_leader()], root)
        with start(*backup):
            wait_for_chains(store, 6)
    assert len({path.parent for path in store.rglob("*.backfill")}) > 1
    return times


def backfilled(root: Path) -> None:
    """Leave the backups of a server and of a cluster that ran without a backup in between."""
    key = new_backup_key(root)
    for name, backfill in (("server", backfill_server), ("cluster", backfill_cluster)):
        (root / name).mkdir()
        (root / name / "times.json").write_text(json.dumps(backfill(root / name, key)))


def evicted(root: Path) -> None:
    """Kill a server whose log and backup have evictions, and a client's delete beside them."""
    store, keys = new_store(root), {f"cache/{number}".encode() for number in range(10)}
    flags = (f"--backup-url={store}", f"--backup-key-file={new_backup_key(root)}")
    flags += ("--backup-interval-seconds=1", "--memory-quotas=cache/*=1000:evict")
    with ServerProcess(root / "data", *FLAGS, *flags) as server, admin_of(server) as client:
        wait_for_chains(store, 1)
        noted = {"since": time_between_writes()}
        ask(client, vtp.MSet(tuple((key, b"page" * 50) for key in sorted(keys))))
        # So many fit into the quota.
        while len(left := dict(ask(client, vtp.List()).pairs)) > 3:
            time.sleep(0.05)
        deleted, *kept = sorted(left)
        ask(client, vtp.Del((deleted,)))
        deleted_ms = time.time_ns() // 1_000_000
        while all(int(path.name.split("-")[2]) <= deleted_ms for path in store.rglob("*.log")):
            time.sleep(0.05)
        assert sorted(dict(ask(client, vtp.List()).pairs)) == kept
        server.kill()
    for name, group in (("kept", kept), ("deleted", [deleted]), ("evicted", keys - set(left))):
        noted[name] = dict.fromkeys(sorted(map(bytes.decode, group)), "page" * 50)
    (root / "noted.json").write_text(json.dumps(noted))


def write_to_backup(root: Path) -> tuple[str, ...]:
    """Leave only the continuous backup of a server, and return the flags that name it."""
    flags = (f"--backup-url={new_store(root)}", f"--backup-key-file={new_backup_key(root)}")
    with tempfile.TemporaryDirectory() as data, ServerProcess(Path(data), *FLAGS, *flags) as server:
        wait_for_chains(root / "store", 1)
        write(server, root, has_snapshot=False)
    return flags


def restored_backend(root: Path) -> None:
    """Leave a directory of the example backend that `backup restore` has filled."""
    flags = (*write_to_backup(root), "--storage-backend=sqlite", f"--target-dir={root / 'data'}")
    with example_backend() as environment:
        run_tool("backup", "restore", *flags, **environment)
    assert "node_id" in json.loads((root / "data/restore.json").read_bytes())


def restored_short(root: Path) -> None:
    """Leave a directory that `pitr restore` has made for a time which its source did not reach."""
    with tempfile.TemporaryDirectory() as source:
        with ServerProcess(Path(source), *FLAGS) as server:
            write(server, root, has_snapshot=False)
            server.kill()
        directories = f"--source-dir={source}", f"--target-dir={root / 'data'}"
        run_tool(
            "pitr", "restore", *directories, f"--to-time={time_between_writes()}", "--no-strict"
        )
    report = json.loads((root / "data/restore.json").read_bytes())
    assert report["reached_ms"], report


def restored(root: Path) -> None:
    """Leave a directory that `backup restore` has made, and a backup with its database and that."""
    flags = write_to_backup(root)
    run_tool("backup", "restore", *flags, f"--target-dir={root / 'data'}")
    with ServerProcess(root / "data", *FLAGS, *flags):
        wait_for_chains(root / "store", 2)
    # The same from `pitr restore`, at a copy of the store.
    shutil.copytree(root / "store", root / "pitr" / "store")
    last = run_tool("pitr", "inspect", f"--data-dir={root / 'data'}")["latest_sequence"]
    directories = f"--source-dir={root / 'data'}", f"--target-dir={root / 'pitr' / 'data'}"
    run_tool("pitr", "restore", *directories, f"--to-sequence={last}")
    url = f"--backup-url={new_store(root / 'pitr')}"
    with ServerProcess(root / "pitr" / "data", *FLAGS, url, flags[1]):
        wait_for_chains(root / "pitr" / "store", 3)


async def let_a_node_diverge(root: Path) -> None:
    support = runpy.run_path(str(LOCAL_CLUSTER_SUPPORT))
    cluster = support["LocalCluster"](
        root, data_check_interval_seconds=1, disable_auth=False, password=ADMIN_PASSWORD
    )
    bad, good, _ = cluster.nodes
    backup = {"backup_url": str(new_store(root)), "backup_key_file": new_backup_key(root)}
    bad.settings = replace(bad.settings, **backup, backup_interval_seconds=1)
    good.settings = replace(good.settings, replication_role="leader")

    async def wait_for_file(pattern: str) -> None:
        await support["until"](lambda: asyncio.to_thread(lambda: any(root.glob(pattern))))

    async def replicate(command: vtp.Command) -> str:
        leader, *_ = await cluster.roles()
        assert await leader.ask(command) == vtp.Ok()
        index = (await leader.health())["last_applied_index"]
        await bad.wait_for(last_applied_index=index)
        return index

    async def restart(check_seconds: int, awaited: str) -> None:
        await bad.stop()
        bad.settings = replace(bad.settings, data_check_interval_seconds=check_seconds)
        await bad.start()
        await wait_for_file(awaited)

    async with cluster:
        await wait_for_file("store/*/000001-*/*.log")
        await replicate(vtp.SetTyped(b"hash", SMALL_HASH, KIND))
        await bad.wait_for(data_agreed_index=await replicate(vtp.Set(b"value", b"right")))
        # With the check off, the wrong value reaches a snapshot, and the base of the next start.
        await restart(0, "store/*/000002-*/*.log")
        table = bad.server.services.keyspace.table
        table.put(b"value", make_entry(b"wrong", 1, 0, table.find(b"value", 0).revision))
        await replicate(vtp.Set(b"early", b"write"))
        assert await bad.ask(vtp.Save()) == vtp.Ok()
        await restart(0, "store/*/000003-*/*.log")
        await replicate(vtp.Set(b"late", b"write"))
        await restart(1, "store/*/diverged/*")
    ports = {node.name: node.settings.port for node in cluster.nodes}
    (root / "ports.json").write_text(json.dumps(ports))


def diverged(root: Path) -> None:
    """Leave a cluster in which a value of n1 is wrong, and the backup that only n1 has written."""
    asyncio.run(let_a_node_diverge(root))
    assert {"data-agreed.json", "data-diverged.json"} <= {path.name for path in root.glob("n1/*")}


@contextmanager
def postgres_server() -> Iterator[tuple[object, Path]]:
    """Yield a `Postgres` of the tests, and the program `pg_dump`."""
    support = runpy.run_path(str(POSTGRES_SUPPORT))
    with support["serve_postgres"]() as database:
        yield database, support["BINARIES"][-1] / "pg_dump"


def postgres(root: Path) -> None:
    """Put the keys of new tables into `table.sql`; users and roles are in the data directory."""
    with postgres_server() as (database, pg_dump):
        write_to_engine(root, url := database.new_database())
        dump = subprocess.check_output([pg_dump, "--inserts", "--no-owner", url], text=True)
    # Without what only psql, or only this version of PostgreSQL, understands.
    lines = [line for line in dump.splitlines(keepends=True) if not line.startswith(("SET ", "\\"))]
    (root / "table.sql").write_text("".join(lines))


def postgres_shared(root: Path, *, is_encrypted: bool = False) -> None:
    """Leave an unedited `pg_dump` of upgraded tables with shared users."""
    with postgres_server() as (database, pg_dump):
        database.execute(tables_before_upgrades("postgres"), url=(url := database.new_database()))
        write_to_engine(root, url, is_shared=True, is_encrypted=is_encrypted)
        subprocess.run([pg_dump, "--format=custom", f"--file={root / 'pg_dump'}", url], check=True)


def postgres_encrypted(root: Path) -> None:
    """As `postgres_shared`, with encrypted tables and their key file."""
    postgres_shared(root, is_encrypted=True)


def sql_literal(value: bytes | int | None) -> str:
    if value is None:
        return "NULL"
    return f"x'{value.hex()}'" if isinstance(value, bytes) else str(value)


def cockroach(root: Path, *, is_shared: bool = False) -> None:
    """As `postgres`; needs a network namespace that has only loopback."""
    support = runpy.run_path(str(COCKROACH_SUPPORT))
    with (
        tempfile.TemporaryDirectory() as home,
        support["Cockroach"]("cockroach", Path(home)) as nodes,
    ):
        database = nodes.new_database()
        if is_shared:
            for statement in tables_before_upgrades("cockroach").split(";\n")[:-1]:
                nodes.sql(statement, database)
        write_to_engine(root, nodes.url(database), is_shared=is_shared)
        # Not `cockroach dump`, which fails at the version string of conda-forge's build.
        statements = []
        for (table,) in nodes.sql("SHOW TABLES", database):
            ((_, create),) = nodes.sql(f"SHOW CREATE TABLE {table}", database)
            # The zone configuration names the database, and a test has another.
            statements.append(create.replace(f"{database}.public.", ""))
            # A computed column takes no value.
            query = f"SELECT column_name, generation_expression FROM [SHOW COLUMNS FROM {table}]"
            names = ", ".join(name for name, formula in nodes.sql(query, database) if not formula)
            for row in nodes.sql(f"SELECT {names} FROM {table}", database):
                values = ", ".join(map(sql_literal, row))
                statements.append(f"INSERT INTO {table} ({names}) VALUES ({values})")
    (root / "table.sql").write_text("".join(f"{each};\n" for each in statements))


def cockroach_shared(root: Path) -> None:
    """As `cockroach`, with upgraded tables and shared users."""
    cockroach(root, is_shared=True)


def export(root: Path) -> None:
    with tempfile.TemporaryDirectory() as data, ServerProcess(Path(data), *FLAGS) as server:
        write(server, root, has_snapshot=False)
        run_client(server, "export", root / "export.jsonl", password=ADMIN_PASSWORD)


def store(root: Path) -> None:
    """Leave a `Store` whose snapshot has a lead, with a write in the log behind it.

    `set_back` is a second store, whose wall clock was set back.
    """
    (dump := root / "dump.json").write_text(dump_ahead())
    with Store.open(root / "data") as opened:
        opened.restore_backup(dump)
        opened.set(b"early", bytes(range(256)))
        opened.snapshot()
        opened.set(b"late", b"text")
        items = opened.read_prefix(b"")
    dump.unlink()
    noted = {item.key.decode(): [item.value.hex(), item.revision] for item in items}
    (root / "items.json").write_text(json.dumps(noted))
    Store.open(root / "set_back").close()
    with Store.open(root / "set_back", now_ms=lambda: SET_BACK_TO_MS) as opened:
        opened.set(b"expiring", b"", ttl_ms=SET_BACK_TTL_MS)
    assert (root / "set_back/clock-offset").exists()


def store_dict(root: Path) -> None:
    """Leave a `StoreDict` with JSON values, whose compaction has removed the start of its log."""
    items = {"text": "žofie", "ключ": {"list": [1, 2.5, None, True]}}
    with StoreDict.open(root / "data", json=True) as opened:
        opened.update(items, removed="x" * 1024 * 1024)
        del opened["removed"]
    assert is_compacted(root / "data")
    with StoreDict.open(root / "data", json=True, ttl_ms=CENTURY_MS) as opened:
        opened["expiring"] = items["expiring"] = 7
    (root / "items.json").write_text(json.dumps(items))


def is_compacted(directory: Path) -> bool:
    return any(directory.glob("snapshots/*.snapshot")) and not any(directory.glob("wal/1-*.wal"))


async def write_with_nodes(root: Path) -> None:
    ports = dict(zip(("n1", "n2", "n3", "n4"), free_ports(4), strict=True))
    addresses = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
    peers = {name: addresses[name] for name in ("n1", "n2", "n3")}
    secret = "the secret of a recorded cluster"
    nodes, journals = {}, {}

    async def start_all(stack: AsyncExitStack) -> None:
        for name in ports:
            journal = journals[name] = Journal(is_chunked=name == "n3")
            place = {"peers": peers} if name in peers else {"listen": addresses[name]}
            node = Node(journal, directory=root / name, node_id=name, secret=secret, **place)
            nodes[name] = await stack.enter_async_context(node)

    async with AsyncExitStack() as stack:
        await start_all(stack)
        await nodes["n2"].add_member("n4", addresses["n4"])
        early = (b"early", b"", bytes(range(256)), bytes(NODE_PADDING_BYTES))
        await asyncio.gather(*map(nodes["n1"].propose, early))
        await asyncio.gather(*(node.read_barrier() for node in nodes.values()))
    # The encrypted padding does not compress. A restart seals its segment, and a snapshot removes
    # that once the leader has said that all members have it. No event tells of that.
    async with AsyncExitStack() as stack, asyncio.timeout(60):
        await start_all(stack)
        await nodes["n2"].propose(b"restarted")
        await asyncio.sleep(3)
        await asyncio.gather(*(node.take_snapshot() for node in nodes.values()))
        while not all(is_compacted(root / name) for name in nodes):
            await nodes["n2"].propose(b"more")
            await asyncio.sleep(0.05)
        await asyncio.gather(*map(nodes["n3"].propose, (b"late", b"", "поздно".encode())))
        await nodes["n2"].remove_member("n1")
        with suppress(NodeStoppedError):
            await nodes.pop("n1").wait_stopped()
        await nodes["n4"].propose(b"last")
        await asyncio.gather(*(node.read_barrier() for node in nodes.values()))
        noted = {"members": nodes["n4"].members, "commands": journals["n4"].commands}
    noted |= {"ports": ports, "peers": peers, "secret": secret}
    (root / "nodes.json").write_text(json.dumps(noted))


def nodes(root: Path) -> None:
    """Add n4 before the snapshots, which have both forms, and remove n1 in the log behind them."""
    asyncio.run(write_with_nodes(root))


def observe_contents(root: Path) -> dict[str, object]:
    """Return what this release answers after the writes, without a restart in between."""
    with ServerProcess(root / "data", *FLAGS) as server, admin_of(server) as client:
        write(server, root, has_snapshot=False)
        backup = json.loads(ask(client, vtp.Backup()).data)
        values = dict(ask(client, vtp.List()).pairs)
        answers = {query: ask(client, vtp.parse_command(query)).pairs for query in ACCESS_QUERIES}
        contents = {key: {"fields": fields} for key, fields in read_hashes(server).items()}
    contents |= {key.decode(): {"value": value.hex()} for key, value in values.items()}
    return {
        "keys": {
            entry["key"]: contents[entry["key"]]
            | {"version": entry["version"], "expires": entry["expires_at_ms"] is not None}
            for entry in backup["entries"]
        },
        "passwords": PASSWORDS,
        "answers": {
            query: {name.decode(): value.decode() for name, value in pairs}
            for query, pairs in answers.items()
        },
    }


PARTS = {
    part.__name__: part
    for part in (
        *(snapshot_and_log, log_only, stopped, cluster),
        *(postgres, cockroach, export, store, nodes),
        *(ports, backups, continuous, restored, diverged),
        *(postgres_shared, cockroach_shared, store_dict, plugin_backend, postgres_encrypted),
        *(backfilled, evicted, audit_logs, audited_keys, restored_backend, restored_short),
    )
}


def main(target: Path, parts: list[str]) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        contents = json.dumps(observe_contents(Path(scratch)), ensure_ascii=False, indent=1)
    (target / "contents.json").write_text(f"{contents}\n", encoding="utf-8")
    for name in parts:
        with tempfile.TemporaryDirectory() as scratch:
            PARTS[name](Path(scratch))
            with tarfile.open(target / f"{name}.tar.xz", "x:xz") as archive:
                for path in sorted(Path(scratch).iterdir()):
                    archive.add(path, path.name)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
