"""Who may send which command, and when: the whole matrix, row by row.

Where a row differs from the server 0.9, `docs/reference/compatibility.md` says so.
"""

import enum
import json
from typing import NamedTuple, get_args

import pytest

import vaylix_protocol as vtp
from vaylix_protocol import ErrorReply, Ok, Queued, Value, commands
from vaylix_protocol.hashes import encode_hash

PASSWORD = "correct horse 1"
Permission = enum.StrEnum(
    "Permission", "READ WRITE ADMIN BACKUP RESTORE METRICS SNAPSHOT CLEAR USER_ADMIN ROLE_ADMIN"
)
Scope = enum.Enum("Scope", "NONE GLOBAL KEYS PATTERN")


class Grant(NamedTuple):
    permission: Permission
    pattern: str


class Maintenance(enum.Enum):
    PASSES = enum.auto()
    REFUSED = enum.auto()


class Queue(enum.Enum):
    """What an open transaction makes of a command."""

    TAKES = enum.auto()
    REFUSES = enum.auto()
    # It is about the transaction itself; see test_sessions.py.
    CONTROL = enum.auto()


class Row(NamedTuple):
    permission: Permission | None
    scope: Scope
    maintenance: Maintenance
    queue: Queue
    command: vtp.Command


def rows(
    permission: Permission | None,
    scope: Scope,
    maintenance: Maintenance,
    queue: Queue,
    *examples: vtp.Command,
) -> list[Row]:
    return [Row(permission, scope, maintenance, queue, example) for example in examples]


ADMIN = Grant(Permission.ADMIN, "*")
P, S, M, Q = Permission, Scope, Maintenance, Queue
K, L = b"app:1", b"app:2"
SECOND = vtp.Expiration(vtp.TimeUnit.SECONDS, 1)
DUMP = json.dumps(
    {
        "version": 2,
        "created_at_ms": 1,
        "source_engine_version": 3,
        "source_sequence": 9,
        "entries": [],
    }
)
BETWEEN_NODES: list[vtp.Command] = [
    vtp.ReplicationStatus(b"{}"),
    vtp.ReplicationSnapshot(b"{}"),
    vtp.ReplicationFetch(b"{}"),
    vtp.ReplicationAck(b"{}"),
    vtp.ReplicationVote(b"{}"),
    vtp.ReplicationHeartbeat(b"{}"),
    vtp.ReplicationAppend(b"{}"),
    vtp.ReplicationInstallSnapshot(b"{}"),
]
# All but AUTH, which is answered in any state.
MATRIX: list[Row] = [
    *rows(None, S.NONE, M.PASSES, Q.TAKES, vtp.Ping(), vtp.Ping(b"hello")),
    *rows(P.READ, S.KEYS, M.PASSES, Q.TAKES, vtp.Get(K), vtp.Exists(K), vtp.Ttl(K)),
    *rows(P.READ, S.KEYS, M.PASSES, Q.TAKES, vtp.MGet((K, L))),
    *rows(P.READ, S.PATTERN, M.PASSES, Q.TAKES, vtp.Scan(0), vtp.Scan(0, "app:x*")),
    *rows(P.READ, S.PATTERN, M.PASSES, Q.REFUSES, vtp.ScanSizes(0, "app:x*")),
    *rows(P.READ, S.GLOBAL, M.PASSES, Q.TAKES, vtp.DbSize(), vtp.Count(), vtp.List()),
    *rows(P.WRITE, S.KEYS, M.PASSES, Q.TAKES, vtp.GetEx(K)),
    *rows(P.WRITE, S.KEYS, M.REFUSED, Q.TAKES, vtp.GetEx(K, SECOND), vtp.GetEx(K, persist=True)),
    *rows(P.WRITE, S.KEYS, M.REFUSED, Q.TAKES, vtp.Set(K, b"1"), vtp.Incr(K), vtp.Decr(K)),
    *rows(P.WRITE, S.KEYS, M.REFUSED, Q.TAKES, vtp.Expire(K, 1), vtp.Persist(K), vtp.GetDel(K)),
    *rows(P.WRITE, S.KEYS, M.REFUSED, Q.TAKES, vtp.SetNx(K, b"1"), vtp.Del((K, L))),
    *rows(P.WRITE, S.KEYS, M.REFUSED, Q.REFUSES, vtp.SetTyped(K, encode_hash({b"f": b"v"}), 1)),
    *rows(P.WRITE, S.KEYS, M.REFUSED, Q.TAKES, vtp.MSet(((K, b"1"), (L, b"2")))),
    *rows(P.WRITE, S.KEYS, M.REFUSED, Q.TAKES, vtp.Rename(K, L), vtp.RenameNx(K, L)),
    *rows(P.WRITE, S.KEYS, M.REFUSED, Q.TAKES, vtp.Add(K, 1)),
    *rows(P.READ, S.KEYS, M.PASSES, Q.REFUSES, vtp.Read((K, L))),
    *rows(P.READ, S.PATTERN, M.PASSES, Q.REFUSES, vtp.ReadPrefix(b"app:x")),
    *rows(P.READ, S.KEYS, M.PASSES, Q.REFUSES, vtp.Wait(0, (vtp.Selector(K, vtp.Tag(0, 0)),))),
    *rows(P.READ, S.KEYS, M.PASSES, Q.REFUSES, vtp.Atomic((vtp.RevisionGuard(K, 0),), ())),
    *rows(P.WRITE, S.KEYS, M.REFUSED, Q.REFUSES, vtp.Atomic((), (vtp.Del((K, L)),))),
    *rows(P.CLEAR, S.GLOBAL, M.REFUSED, Q.TAKES, vtp.Clear()),
    *rows(P.METRICS, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.Info(), vtp.Metrics(), vtp.MetricsProm()),
    *rows(P.SNAPSHOT, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.Save(), vtp.Snapshot()),
    *rows(P.BACKUP, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.Backup(), vtp.BackupVerify(DUMP)),
    *rows(P.BACKUP, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.BackupVerifyFrom("missing.json")),
    *rows(P.BACKUP, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.BackupTo("matrix.json")),
    *rows(P.RESTORE, S.GLOBAL, M.REFUSED, Q.REFUSES, vtp.Restore(DUMP)),
    *rows(P.RESTORE, S.GLOBAL, M.REFUSED, Q.REFUSES, vtp.RestoreFrom("missing.json")),
    *rows(P.RESTORE, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.RestoreCheck(DUMP)),
    *rows(P.RESTORE, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.RestoreCheckFrom("missing.json")),
    *rows(P.USER_ADMIN, S.GLOBAL, M.REFUSED, Q.REFUSES, vtp.CreateUser("bob", PASSWORD)),
    *rows(P.USER_ADMIN, S.GLOBAL, M.REFUSED, Q.REFUSES, vtp.AlterUserPassword("bob", PASSWORD)),
    *rows(P.USER_ADMIN, S.GLOBAL, M.REFUSED, Q.REFUSES, vtp.DropUser("bob")),
    *rows(P.USER_ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.ShowUsers()),
    *rows(P.USER_ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.ShowGrantsForUser("bob")),
    *rows(P.ROLE_ADMIN, S.GLOBAL, M.REFUSED, Q.REFUSES, vtp.CreateRole("r"), vtp.DropRole("r")),
    *rows(P.ROLE_ADMIN, S.GLOBAL, M.REFUSED, Q.REFUSES, vtp.GrantRole("r", "bob")),
    *rows(P.ROLE_ADMIN, S.GLOBAL, M.REFUSED, Q.REFUSES, vtp.RevokeRole("r", "bob")),
    *rows(P.ROLE_ADMIN, S.GLOBAL, M.REFUSED, Q.REFUSES, vtp.GrantPermission("read", "*", "r")),
    *rows(P.ROLE_ADMIN, S.GLOBAL, M.REFUSED, Q.REFUSES, vtp.RevokePermission("read", "*", "r")),
    *rows(P.ROLE_ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.ShowRoles()),
    *rows(P.ROLE_ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.ShowGrantsForRole("r")),
    *rows(None, S.NONE, M.PASSES, Q.REFUSES, vtp.ShowGrants(), vtp.WhoAmI()),
    *rows(None, S.NONE, M.REFUSED, Q.CONTROL, vtp.Multi(), vtp.Exec()),
    *rows(None, S.NONE, M.PASSES, Q.CONTROL, vtp.Discard()),
    *rows(P.ADMIN, S.GLOBAL, M.REFUSED, Q.REFUSES, vtp.MaintenanceOn()),
    *rows(P.ADMIN, S.GLOBAL, M.REFUSED, Q.REFUSES, vtp.MaintenanceOnFor("a new disk")),
    *rows(P.ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.MaintenanceOff()),
    *rows(P.ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.ClusterMaintenanceOn("moving")),
    *rows(P.ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.ClusterMaintenanceOff()),
    *rows(P.ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.ShowLocks(), vtp.UnlockUser("bob")),
    *rows(P.ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.ShowSlow(), vtp.ReloadSettings()),
    *rows(P.ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.ShowClients(), vtp.CloseClient(0)),
    *rows(P.ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.ShowAudit(), vtp.SearchAudit()),
    *rows(P.BACKUP, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.ShowBackups(), vtp.DumpDownload(0)),
    # Only the first part is authorized, by either of two permissions.
    *rows(None, S.NONE, M.PASSES, Q.REFUSES, vtp.DumpUpload(1, b"")),
    *rows(None, S.NONE, M.PASSES, Q.REFUSES, vtp.MaintenanceStatus(), vtp.Health()),
    *rows(None, S.NONE, M.PASSES, Q.REFUSES, vtp.OpenPeerStream(), vtp.Recover(b"", b"", 0)),
    *rows(None, S.NONE, M.PASSES, Q.REFUSES, vtp.RecoverAfter(b"", b"", 0)),
    *rows(P.ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.ShowReplication(), vtp.ShowCluster()),
    *rows(P.ADMIN, S.GLOBAL, M.REFUSED, Q.REFUSES, vtp.ClusterJoin("n", "h:1")),
    *rows(P.ADMIN, S.GLOBAL, M.REFUSED, Q.REFUSES, vtp.ClusterRemove("n")),
    *rows(P.ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.PromoteFollower()),
    *rows(P.ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, vtp.PauseReplication(), vtp.ResumeReplication()),
    *rows(P.ADMIN, S.GLOBAL, M.PASSES, Q.REFUSES, *BETWEEN_NODES),
]


def outcome(client, command):
    """Ask; return the code or the kind of the reply, and end the state that it has begun."""
    reply = client.ask(command)
    if reply == Ok() and isinstance(command, vtp.Multi):
        assert client.say("discard") == "OK"
    if reply == Ok() and isinstance(command, vtp.MaintenanceOn | vtp.MaintenanceOnFor):
        assert client.say("maintenance off") == "OK"
    if reply == Ok() and isinstance(command, vtp.ClusterMaintenanceOn):
        assert client.say("cluster maintenance off") == "OK"
    return reply.code if isinstance(reply, ErrorReply) else type(reply)


@pytest.fixture
def client(node, user):
    with node.login(user) as client:
        yield client


@pytest.fixture
def grant(admin, user):
    """Let the user have the given grants and no others."""
    held = set()

    def grant(*grants):
        for each in held ^ {*grants}:
            change = vtp.RevokePermission if each in held else vtp.GrantPermission
            assert admin.ask(change(each.permission.value, each.pattern, user)) == Ok()
        held.clear()
        held.update(grants)

    return grant


def keys_in(command: vtp.Command) -> list[bytes]:
    if isinstance(command, vtp.Wait):
        return [selector.name for selector in command.selectors]
    if isinstance(command, vtp.Atomic):
        return [key for part in (*command.guards, *command.commands) for key in keys_in(part)]
    single = [getattr(command, name, None) for name in ("key", "source", "destination")]
    pairs = [key for key, _ in getattr(command, "pairs", ())]
    return [key for key in single if key is not None] + pairs + list(getattr(command, "keys", ()))


def revealed(row: Row) -> list[Grant]:
    """Return the grant on the key whose value a write returns, counts with or moves."""
    kinds = (vtp.GetEx, vtp.GetDel, vtp.Incr, vtp.Decr, vtp.Add, vtp.Rename, vtp.RenameNx)
    return [Grant(P.READ, K.decode())] if isinstance(row.command, kinds) else []


def sufficient(row: Row) -> list[Grant]:
    """Return what is just enough."""
    if row.permission is None:
        return []
    if row.scope is Scope.KEYS:
        grants = [Grant(row.permission, key.decode()) for key in keys_in(row.command)]
        return [*grants, *revealed(row)]
    narrow = isinstance(row.command, vtp.ReadPrefix | vtp.ScanSizes) or (
        isinstance(row.command, vtp.Scan) and row.command.pattern is not None
    )
    return [Grant(row.permission, "app:*" if narrow else "*")]


def insufficient(row: Row) -> list[list[Grant]]:
    """Return sets of grants each of which lacks something; none where nothing is needed."""
    if row.permission is None:
        return []
    enough = sufficient(row)
    needed = {P.ADMIN, row.permission, *(each.permission for each in enough)}
    others = [Grant(kind, "*") for kind in P if kind not in needed]
    lacking = [[each for each in enough if each is not left] for left in enough]
    # The server refuses a pattern for the other permissions.
    if row.scope is not Scope.KEYS and row.permission is P.READ:
        elsewhere = "app:y*" if enough[0].pattern == "app:*" else "app:*"
        lacking += [[Grant(row.permission, elsewhere)], [Grant(row.permission, "app")]]
    return [grants + others for grants in lacking]


def test_every_command_of_the_protocol_has_a_row():
    every = set(get_args(vtp.Command))
    classes = {kind for kind in vars(commands).values() if isinstance(kind, type)}
    assert {kind for kind in classes if commands.CommandBase in kind.__mro__[1:]} == every
    # FOLLOW refuses each subscription by itself; see test_follow.py of the server.
    assert {vtp.Auth, vtp.Follow, *(type(row.command) for row in MATRIX)} == every


def test_without_a_login_only_ping_is_answered(node):
    with node.connect() as unauthenticated:
        for row in MATRIX:
            if not isinstance(row.command, vtp.OpenPeerStream):
                expected = Value if isinstance(row.command, vtp.Ping) else "SRV-007"
                assert outcome(unauthenticated, row.command) == expected, row


@pytest.mark.medium
def test_exactly_the_permission_of_a_command_is_enough(client, grant):
    for enough in (
        sufficient,
        lambda row: [Grant(row.permission or P.READ, "*"), *revealed(row)],
        lambda _: [ADMIN],
    ):
        for row in MATRIX:
            grant(*enough(row))
            assert outcome(client, row.command) not in {"SRV-005", "SRV-007", "SRV-017"}, row


@pytest.mark.medium
def test_all_other_permissions_together_are_not_even_in_a_transaction(client, grant):
    for row in MATRIX:
        for lacking in insufficient(row):
            grant(*lacking)
            assert outcome(client, row.command) == "SRV-017", (row, lacking)
            _, refusal, results = client.ask_all([vtp.Multi(), row.command, vtp.Exec()])
            assert refusal.code == ("SRV-017" if row.queue is Q.TAKES else "SRV-016"), row
            assert results == vtp.ExecResults(())


@pytest.mark.medium
def test_without_authentication_all_is_allowed_but_there_are_no_users(open_node):
    for row in MATRIX:
        # Each connection has a rate limit of its own.
        with open_node.connect() as anybody:
            found = outcome(anybody, row.command)
        if isinstance(row.command, vtp.WhoAmI | vtp.ShowGrants):
            assert found == "SRV-007", row
        elif row.permission in {P.USER_ADMIN, P.ROLE_ADMIN}:
            assert found == "SRV-016", row
        else:
            assert found not in {"SRV-007", "SRV-012", "SRV-017"}, row


@pytest.mark.medium
def test_maintenance_refuses_its_rows_with_or_without_permission(admin, client):
    expected = [
        outcome(admin, row.command) if row.maintenance is M.PASSES else "SRV-033" for row in MATRIX
    ]
    try:
        for row, usual in zip(MATRIX, expected, strict=True):
            # One of the rows ends it.
            admin.say("maintenance on")
            is_refused = outcome(client, row.command) == "SRV-033"
            assert is_refused is (row.maintenance is M.REFUSED), row
            assert outcome(admin, row.command) == usual, row
        assert client.say("auth vaylix vaylix") == "OK"
    finally:
        admin.say("maintenance off")


@pytest.mark.medium
def test_a_transaction_takes_what_can_be_queued_and_nothing_else(client, grant):
    for row in MATRIX:
        grant(*sufficient(row))
        if row.queue is Q.TAKES:
            replies = client.ask_all([vtp.Multi(), row.command, vtp.Discard()])
            assert replies == [Ok(), Queued(), Ok()], row
        elif row.queue is Q.REFUSES:
            _, refusal, results = client.ask_all([vtp.Multi(), row.command, vtp.Exec()])
            assert (refusal.code, results) == ("SRV-016", vtp.ExecResults(())), row


def test_messages_between_nodes_of_0_9_are_refused(admin):
    assert {outcome(admin, command) for command in BETWEEN_NODES} == {"SRV-030"}
