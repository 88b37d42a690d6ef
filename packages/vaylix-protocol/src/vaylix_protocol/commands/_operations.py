"""Commands about the session, transactions, diagnostics, snapshots and backups."""

from __future__ import annotations

from typing import ClassVar

from vaylix_protocol._constants import Opcode, ReplyKind
from vaylix_protocol._fields import NAME, OPTIONAL_KEY32, TEXT
from vaylix_protocol._spec import Change, Spec, Syntax, Target
from vaylix_protocol.commands._base import CommandBase


class Auth(CommandBase, frozen=True, gc=False):
    """Log in."""

    opcode: ClassVar[Opcode] = Opcode.AUTH
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("auth <username> <password>", "Log in"),
        layout=(NAME, TEXT),
        reply=ReplyKind.OK,
        permission=None,
        change=None,
    )

    username: str
    password: str

    def __repr__(self) -> str:
        return f"Auth(username={self.username!r}, password=<hidden>)"


class Ping(CommandBase, frozen=True, gc=False):
    """Check that the server answers: the reply is `message`, or `PONG` if that is None."""

    opcode: ClassVar[Opcode] = Opcode.PING
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("ping [message]", "Check that the server answers", example="ping hello"),
        layout=(OPTIONAL_KEY32,),
        reply=ReplyKind.VALUE,
        permission=None,
        queueable=True,
        change=None,
    )

    message: bytes | None = None


class Multi(CommandBase, frozen=True, gc=False):
    """Open a transaction: the server queues this connection's commands until EXEC or DISCARD."""

    opcode: ClassVar[Opcode] = Opcode.MULTI
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("multi", "Open a transaction"),
        reply=ReplyKind.OK,
        permission=None,
        change=Change(Target.CONNECTION, reversible=False, subject=None),
    )


class Exec(CommandBase, frozen=True, gc=False):
    """Atomically run the commands that this connection has queued since `Multi`."""

    opcode: ClassVar[Opcode] = Opcode.EXEC
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("exec", "Run the transaction"),
        reply=ReplyKind.EXEC_RESULTS,
        permission=None,
        change=Change(Target.DATA, reversible=False, subject=None),
    )


class Discard(CommandBase, frozen=True, gc=False):
    """End the transaction that `Multi` has opened, without running its queued commands."""

    opcode: ClassVar[Opcode] = Opcode.DISCARD
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("discard", "Drop the transaction"),
        reply=ReplyKind.OK,
        permission=None,
        change=Change(Target.CONNECTION, reversible=False, subject=None),
    )


class Info(CommandBase, frozen=True, gc=False):
    """Ask for the server's state and limits, as pairs of name and value."""

    opcode: ClassVar[Opcode] = Opcode.INFO
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("info", "Show facts about the server"),
        reply=ReplyKind.ENTRIES,
        permission="metrics",
        change=None,
    )


class Metrics(CommandBase, frozen=True, gc=False):
    """Ask for the counters of the server."""

    opcode: ClassVar[Opcode] = Opcode.METRICS
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("metrics", "Show the counters of the server"),
        reply=ReplyKind.ENTRIES,
        permission="metrics",
        change=None,
    )


class MetricsProm(CommandBase, frozen=True, gc=False):
    """Ask for the server's metrics in the text format of Prometheus."""

    opcode: ClassVar[Opcode] = Opcode.METRICS_PROM
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("metrics prom", "Show the counters as Prometheus text"),
        reply=ReplyKind.VALUE,
        permission="metrics",
        change=None,
    )


class Health(CommandBase, frozen=True, gc=False):
    """Ask whether the node is ready to serve requests, and which problems it has."""

    opcode: ClassVar[Opcode] = Opcode.HEALTH
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("health", "Say whether the node is ready"),
        reply=ReplyKind.ENTRIES,
        permission=None,
        change=None,
    )


class MaintenanceOn(CommandBase, frozen=True, gc=False):
    """Make this node refuse writes until `MaintenanceOff`.

    While this node is the leader, the whole cluster thus refuses writes.
    """

    opcode: ClassVar[Opcode] = Opcode.MAINTENANCE_ON
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("maintenance on [reason]", "Start to refuse writes on this node"),
        reply=ReplyKind.OK,
        permission="admin",
        change=Change(Target.NODE, reversible=False, subject=None),
    )


class MaintenanceOff(CommandBase, frozen=True, gc=False):
    """End this node's maintenance mode. That of `ClusterMaintenanceOn` stays as it is."""

    opcode: ClassVar[Opcode] = Opcode.MAINTENANCE_OFF
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("maintenance off", "Let this node accept writes again"),
        reply=ReplyKind.OK,
        permission="admin",
        change=Change(Target.NODE, reversible=True, subject=None),
    )


class MaintenanceStatus(CommandBase, frozen=True, gc=False):
    """Ask whether writes are refused because of `MaintenanceOn` or `ClusterMaintenanceOn`."""

    opcode: ClassVar[Opcode] = Opcode.MAINTENANCE_STATUS
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("maintenance status", "Say whether writes are refused"),
        reply=ReplyKind.ENTRIES,
        permission=None,
        change=None,
    )


class Save(CommandBase, frozen=True, gc=False):
    """Take a snapshot now; the same as `Snapshot` under another opcode."""

    opcode: ClassVar[Opcode] = Opcode.SAVE
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("save", "Take a snapshot"),
        reply=ReplyKind.OK,
        permission="snapshot",
        change=Change(Target.NODE, reversible=True, subject=None),
    )


class Snapshot(CommandBase, frozen=True, gc=False):
    """Write a snapshot now: the file with all data that the server loads at its start."""

    opcode: ClassVar[Opcode] = Opcode.SNAPSHOT
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("snapshot", "Take a snapshot"),
        reply=ReplyKind.OK,
        permission="snapshot",
        change=Change(Target.NODE, reversible=True, subject=None),
    )


class Backup(CommandBase, frozen=True, gc=False):
    """Ask for a *logical dump*: a JSON document with all keys, without users and roles."""

    opcode: ClassVar[Opcode] = Opcode.BACKUP
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("backup", "Show a logical dump"),
        reply=ReplyKind.VALUE,
        permission="backup",
        change=None,
    )


class BackupTo(CommandBase, frozen=True, gc=False):
    """Write a logical dump (see `Backup`) to the file `path` in the server's `--backup-dir`."""

    opcode: ClassVar[Opcode] = Opcode.BACKUP_TO
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("backup to <path>", "Write a logical dump to a file"),
        layout=(NAME,),
        reply=ReplyKind.OK,
        permission="backup",
        change=Change(Target.NODE, reversible=True, subject=None),
    )

    path: str


class BackupVerify(CommandBase, frozen=True, gc=False):
    """Check that `dump` is a valid logical dump (see `Backup`), without restoring it."""

    opcode: ClassVar[Opcode] = Opcode.BACKUP_VERIFY
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("backup verify <logical-dump-json>", "Check a dump"),
        layout=(TEXT,),
        reply=ReplyKind.ENTRIES,
        permission="backup",
        change=None,
    )

    dump: str


class BackupVerifyFrom(CommandBase, frozen=True, gc=False):
    """As `BackupVerify`, for the file `path` in the server's `--backup-dir`."""

    opcode: ClassVar[Opcode] = Opcode.BACKUP_VERIFY_FROM
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("backup verify from <path>", "Check a dump in a file"),
        layout=(NAME,),
        reply=ReplyKind.ENTRIES,
        permission="backup",
        change=None,
    )

    path: str


class Restore(CommandBase, frozen=True, gc=False):
    """Replace all keys by those of a logical dump (see `Backup`)."""

    opcode: ClassVar[Opcode] = Opcode.RESTORE
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("restore <logical-dump-json>", "Replace all keys by a dump"),
        layout=(TEXT,),
        reply=ReplyKind.COUNT,
        permission="restore",
        change=Change(Target.DATA, reversible=False, subject=None),
    )

    dump: str


class RestoreFrom(CommandBase, frozen=True, gc=False):
    """As `Restore`, for the file `path` in the server's `--backup-dir`."""

    opcode: ClassVar[Opcode] = Opcode.RESTORE_FROM
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("restore from <path>", "Replace all keys by a dump in a file"),
        layout=(NAME,),
        reply=ReplyKind.COUNT,
        permission="restore",
        change=Change(Target.DATA, reversible=False, subject=None),
    )

    path: str


class RestoreCheck(CommandBase, frozen=True, gc=False):
    """Say how many keys a dump would restore, without restoring it."""

    opcode: ClassVar[Opcode] = Opcode.RESTORE_CHECK
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("restore check <logical-dump-json>", "Count what a dump would restore"),
        layout=(TEXT,),
        reply=ReplyKind.COUNT,
        permission="restore",
        change=None,
    )

    dump: str


class RestoreCheckFrom(CommandBase, frozen=True, gc=False):
    """Say how many keys a dump in a file of the server would restore, without restoring it."""

    opcode: ClassVar[Opcode] = Opcode.RESTORE_CHECK_FROM
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("restore check from <path>", "Count what a dump in a file would restore"),
        layout=(NAME,),
        reply=ReplyKind.COUNT,
        permission="restore",
        change=None,
    )

    path: str
