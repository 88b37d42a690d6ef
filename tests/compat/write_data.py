"""Writes data with the installed release, and notes what a later release has to find in it.

python write_data.py TARGET PART...
"""

import json
import runpy
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import vaylix_protocol as vtp
from vaylix_server.testing import ClusterProcesses, ServerProcess, SocketClient, free_ports

POSTGRES_FIXTURES = Path(__file__).parents[2] / "packages/vaylix-postgres/tests/conftest.py"
CENTURY = vtp.Expiration(vtp.TimeUnit.SECONDS, 100 * 365 * 24 * 3600)
CENTURY_MS = CENTURY.amount * 1000
# That of `ClusterProcesses`.
ADMIN_PASSWORD = "secret"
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
)
# The tests repeat these, and a record matches only the same request: never change one.
ONCE_REQUESTS = {
    key: vtp.Atomic((), (command,), vtp.Once(key, CENTURY_MS))
    for key, command in (
        (b"once:early", vtp.Add(b"sum", 5, CENTURY_MS)),
        (b"once:late", vtp.Add(b"sum", 2)),
    )
}

# Where there is a snapshot, it holds these.
EARLY_WRITES = [
    vtp.Set(b"app:text", b"v1"),
    vtp.Set(b"app:text", b"v2"),
    vtp.Set("ключ".encode(), bytes(range(256))),
    vtp.MSet(((b"empty", b""), (b"old name", b"moved"), (b"deleted", b"x"), (b"taken", b"x"))),
    vtp.Set(b"large", b"0123456789" * 500),
    vtp.Set(b"expiring", b"early", expiration=CENTURY),
    vtp.Set(b"persisted", b"kept", expiration=CENTURY),
    vtp.Incr(b"counter"),
    ONCE_REQUESTS[b"once:early"],
    vtp.CreateUser("ann", "first-password-1"),
    vtp.CreateUser("dropped", "first-password-1"),
    vtp.CreateRole("reader"),
    vtp.CreateRole("dropped"),
    vtp.GrantPermission("read", "app:*", "reader"),
    vtp.GrantPermission("write", "*", "reader"),
    vtp.GrantRole("reader", "ann"),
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
    vtp.AlterUserPassword("ann", PASSWORDS["ann"]),
    vtp.CreateUser("žofie", PASSWORDS["žofie"]),
    vtp.CreateRole("writer"),
    vtp.GrantPermission("write", "app:*", "writer"),
    vtp.RevokePermission("write", "*", "reader"),
    vtp.GrantRole("writer", "žofie"),
    vtp.GrantRole("reader", "žofie"),
    vtp.DropUser("dropped"),
    vtp.DropRole("dropped"),
    vtp.Set(b"last", b"write"),
]


def ask(client: SocketClient, command: vtp.Command) -> vtp.Reply:
    reply = client.ask(command)
    assert not isinstance(reply, vtp.ErrorReply), (command, reply)
    return reply


def write(client: SocketClient, root: Path, *, has_snapshot: bool) -> None:
    """Also note in `revisions.json` what depends on the time, and so differs between archives."""
    keys, once = set(), {}
    for command in [*EARLY_WRITES, *[vtp.Save()] * has_snapshot, *LATE_WRITES]:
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
    revisions = {item.key.decode(): item.revision for item in items if item.value is not None}
    (root / "revisions.json").write_text(json.dumps({"keys": revisions, "once": once}))


def write_with_server(root: Path, *flags: str, has_snapshot: bool, is_killed: bool) -> None:
    with ServerProcess(root / "data", f"--password={ADMIN_PASSWORD}", *flags) as server:
        with server.client() as client:
            client.login(password=ADMIN_PASSWORD)
            write(client, root, has_snapshot=has_snapshot)
        if is_killed:
            server.kill()


def snapshot_and_log(root: Path) -> None:
    # Killed, since a clean stop would take another snapshot.
    write_with_server(root, has_snapshot=True, is_killed=True)


def log_only(root: Path) -> None:
    write_with_server(root, has_snapshot=False, is_killed=True)


def stopped(root: Path) -> None:
    """Also make a logical backup, which lies in the data directory."""
    with (
        ServerProcess(root / "data", f"--password={ADMIN_PASSWORD}", "--audit-commands") as server,
        server.client() as client,
    ):
        client.login(password=ADMIN_PASSWORD)
        write(client, root, has_snapshot=True)
        ask(client, vtp.BackupTo("backup.json"))


def cluster(root: Path) -> None:
    """Stop one follower cleanly and kill the other nodes."""
    ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
    with ClusterProcesses(root, "--write-ack-mode=all", ports=ports) as nodes:
        leader = nodes.wait_for_leader()
        followers = sorted(set(ports) - {leader})
        for name in followers:
            nodes.wait_until_current(name)
        with nodes.admin(leader) as client:
            write(client, root, has_snapshot=True)
        nodes.nodes[followers[0]].stop()
        nodes.nodes[leader].kill()
        nodes.nodes[followers[1]].kill()
    (root / "ports.json").write_text(json.dumps(ports))


def postgres(root: Path) -> None:
    """Put the keys into `table.sql`; users and roles are in the data directory."""
    fixtures = runpy.run_path(str(POSTGRES_FIXTURES))
    with tempfile.TemporaryDirectory(dir="/tmp") as home:
        Path(home).chmod(0o777)  # Under root, the server runs as another user.
        database = fixtures["Postgres"](Path(home))
        try:
            url = database.new_database()
            flags = ("--data-engine=postgres", f"--data-engine-url={url}")
            write_with_server(root, *flags, has_snapshot=False, is_killed=False)
            command = [fixtures["BINARIES"][-1] / "pg_dump", "--inserts", "--no-owner", url]
            dump = subprocess.check_output(command, text=True)
        finally:
            database.stop()
    # Without what only psql, or only this version of PostgreSQL, understands.
    lines = [line for line in dump.splitlines(keepends=True) if not line.startswith(("SET ", "\\"))]
    (root / "table.sql").write_text("".join(lines))


def observe_contents(root: Path) -> dict[str, object]:
    """Return what this release answers after the writes, without a restart in between."""
    with ServerProcess(root / "data") as server, server.admin() as client:
        write(client, root, has_snapshot=False)
        backup = json.loads(ask(client, vtp.Backup()).data)
        values = dict(ask(client, vtp.List()).pairs)
        answers = {query: ask(client, vtp.parse_command(query)).pairs for query in ACCESS_QUERIES}
    return {
        "keys": {
            entry["key"]: {
                "value": values[entry["key"].encode()].hex(),
                "version": entry["version"],
                "expires": entry["expires_at_ms"] is not None,
            }
            for entry in backup["entries"]
        },
        "passwords": PASSWORDS,
        "answers": {
            query: {name.decode(): value.decode() for name, value in pairs}
            for query, pairs in answers.items()
        },
    }


PARTS = {part.__name__: part for part in (snapshot_and_log, log_only, stopped, cluster, postgres)}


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
