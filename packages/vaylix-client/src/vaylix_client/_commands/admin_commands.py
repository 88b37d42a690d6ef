"""Commands about the server: users and roles, snapshots and backups, operations, cluster.

None of them can be queued in a transaction.
"""

from __future__ import annotations

from vaylix_client import _call as reply
from vaylix_client._call import Call, call_of
from vaylix_client._commands.command import command
from vaylix_protocol import (
    AlterUserPassword,
    Backup,
    BackupTo,
    BackupVerify,
    BackupVerifyFrom,
    CloseClient,
    ClusterJoin,
    ClusterMaintenanceOff,
    ClusterMaintenanceOn,
    ClusterRemove,
    CreateRole,
    CreateUser,
    DropRole,
    DropUser,
    GrantPermission,
    GrantRole,
    Health,
    Info,
    MaintenanceOff,
    MaintenanceOn,
    MaintenanceOnFor,
    MaintenanceStatus,
    Metrics,
    MetricsProm,
    PauseReplication,
    PromoteFollower,
    Restore,
    RestoreCheck,
    RestoreCheckFrom,
    RestoreFrom,
    ResumeReplication,
    RevokePermission,
    RevokeRole,
    Save,
    ShowAudit,
    ShowBackups,
    ShowClients,
    ShowCluster,
    ShowGrants,
    ShowGrantsForRole,
    ShowGrantsForUser,
    ShowLocks,
    ShowReplication,
    ShowRoles,
    ShowSlow,
    ShowUsers,
    Snapshot,
    UnlockUser,
    WhoAmI,
)


class AdminCommands:
    """One method per administrative command; replies made of entries come as dictionaries."""

    __slots__ = ()

    @command
    @staticmethod
    def info() -> Call[dict[str, str]]:
        """Return facts about the server, such as `server.version`."""
        return call_of(Info(), reply.text_entries)

    @command
    @staticmethod
    def metrics() -> Call[dict[str, str]]:
        """Return the server's counters."""
        return call_of(Metrics(), reply.text_entries)

    @command
    @staticmethod
    def metrics_prom() -> Call[str]:
        """Return the counters in the text format of Prometheus."""
        return call_of(MetricsProm(), reply.text)

    @command
    @staticmethod
    def health() -> Call[dict[str, str]]:
        """Return whether the node is `ready`, and why not."""
        return call_of(Health(), reply.text_entries)

    @command
    @staticmethod
    def whoami() -> Call[dict[str, str]]:
        """Return the name and permissions of this session."""
        return call_of(WhoAmI(), reply.text_entries)

    @command
    @staticmethod
    def save() -> Call[None]:
        """Write a snapshot of all data to the server's disk, and return when it is durable."""
        return call_of(Save(), reply.nothing)

    @command
    @staticmethod
    def snapshot() -> Call[None]:
        """Write a snapshot of all data to the server's disk (the same as `save`)."""
        return call_of(Snapshot(), reply.nothing)

    @command
    @staticmethod
    def backup() -> Call[str]:
        """Return a logical dump of all keys, as JSON text."""
        return call_of(Backup(), reply.text)

    @command
    @staticmethod
    def backup_to(path: str) -> Call[None]:
        """Write a dump to `path` below the server's backup directory."""
        return call_of(BackupTo(path), reply.nothing)

    @command
    @staticmethod
    def backup_verify(dump: str) -> Call[dict[str, str]]:
        """Check `dump` and return what it holds. Raise `BackupError`."""
        return call_of(BackupVerify(dump), reply.text_entries)

    @command
    @staticmethod
    def backup_verify_from(path: str) -> Call[dict[str, str]]:
        """Check the dump in the server's file `path`. Raise `BackupError`."""
        return call_of(BackupVerifyFrom(path), reply.text_entries)

    @command
    @staticmethod
    def restore(dump: str) -> Call[int]:
        """Replace all keys by those of `dump`. Return their number."""
        return call_of(Restore(dump), reply.count)

    @command
    @staticmethod
    def restore_from(path: str) -> Call[int]:
        """Replace all keys by those of the server's file `path`."""
        return call_of(RestoreFrom(path), reply.count)

    @command
    @staticmethod
    def restore_check(dump: str) -> Call[int]:
        """Return how many keys `restore` would write, without doing it."""
        return call_of(RestoreCheck(dump), reply.count)

    @command
    @staticmethod
    def restore_check_from(path: str) -> Call[int]:
        """Return how many keys `restore_from` would write."""
        return call_of(RestoreCheckFrom(path), reply.count)

    @command
    @staticmethod
    def create_user(username: str, password: str) -> Call[None]:
        """Create a user without roles. Raise `AlreadyExistsError`, `PasswordPolicyError`.

        With the word `"certificate"` or `"token"` as `password`, the user logs in that way instead.
        """
        return call_of(CreateUser(username, password), reply.nothing)

    @command
    @staticmethod
    def alter_user(username: str, password: str) -> Call[None]:
        """Change a password, or the login method as in `create_user`.

        Raise `NotFoundError`, `PasswordPolicyError`.
        """
        return call_of(AlterUserPassword(username, password), reply.nothing)

    @command
    @staticmethod
    def drop_user(username: str) -> Call[None]:
        """Delete a user. Raise `NotFoundError`, `LastAdminError`."""
        return call_of(DropUser(username), reply.nothing)

    @command
    @staticmethod
    def create_role(role: str) -> Call[None]:
        """Create a role without permissions. Raise `AlreadyExistsError`."""
        return call_of(CreateRole(role), reply.nothing)

    @command
    @staticmethod
    def drop_role(role: str) -> Call[None]:
        """Delete a role. Raise `NotFoundError`, `ProtectedRoleError`."""
        return call_of(DropRole(role), reply.nothing)

    @command
    @staticmethod
    def grant_role(role: str, username: str) -> Call[None]:
        """Give `role` to a user."""
        return call_of(GrantRole(role, username), reply.nothing)

    @command
    @staticmethod
    def revoke_role(role: str, username: str) -> Call[None]:
        """Take `role` from a user. Raise `LastAdminError`."""
        return call_of(RevokeRole(role, username), reply.nothing)

    @command
    @staticmethod
    def grant_permission(permission: str, role: str, *, pattern: str = "*") -> Call[None]:
        """Allow `role` to do `permission` on the keys that match `pattern`."""
        return call_of(GrantPermission(permission, pattern, role), reply.nothing)

    @command
    @staticmethod
    def revoke_permission(permission: str, role: str, *, pattern: str = "*") -> Call[None]:
        """Take back one `grant_permission` with the same `pattern`."""
        return call_of(RevokePermission(permission, pattern, role), reply.nothing)

    @command
    @staticmethod
    def show_users() -> Call[dict[str, str]]:
        """Return all users with their roles."""
        return call_of(ShowUsers(), reply.text_entries)

    @command
    @staticmethod
    def show_roles() -> Call[dict[str, str]]:
        """Return all roles."""
        return call_of(ShowRoles(), reply.text_entries)

    @command
    @staticmethod
    def show_grants() -> Call[dict[str, str]]:
        """Return the grants of this session's user."""
        return call_of(ShowGrants(), reply.text_entries)

    @command
    @staticmethod
    def show_grants_for_user(username: str) -> Call[dict[str, str]]:
        """Return the grants of a user."""
        return call_of(ShowGrantsForUser(username), reply.text_entries)

    @command
    @staticmethod
    def show_grants_for_role(role: str) -> Call[dict[str, str]]:
        """Return the grants of a role."""
        return call_of(ShowGrantsForRole(role), reply.text_entries)

    @command
    @staticmethod
    def maintenance_on(reason: str | None = None) -> Call[None]:
        """Make this one node read-only. The error for each refused write includes `reason`."""
        asked = MaintenanceOn() if reason is None else MaintenanceOnFor(reason)
        return call_of(asked, reply.nothing)

    @command
    @staticmethod
    def maintenance_off() -> Call[None]:
        """Let the server accept writes again."""
        return call_of(MaintenanceOff(), reply.nothing)

    @command
    @staticmethod
    def maintenance_status() -> Call[dict[str, str]]:
        """Return whether the node is in maintenance, and if so its `scope`: node or cluster."""
        return call_of(MaintenanceStatus(), reply.text_entries)

    @command
    @staticmethod
    def show_locks() -> Call[dict[str, str]]:
        """Return who is locked out after failed logins, and for how long."""
        return call_of(ShowLocks(), reply.text_entries)

    @command
    @staticmethod
    def unlock_user(username: str) -> Call[int]:
        """End the lockouts of a user after failed logins. Return how many there were."""
        return call_of(UnlockUser(username), reply.count)

    @command
    @staticmethod
    def show_clients() -> Call[dict[str, str]]:
        """Return the connections of the server by their numbers."""
        return call_of(ShowClients(), reply.text_entries)

    @command
    @staticmethod
    def show_slow() -> Call[dict[str, str]]:
        """Return the recent slow commands of this server by their numbers, the newest first."""
        return call_of(ShowSlow(), reply.text_entries)

    @command
    @staticmethod
    def close_client(number: int) -> Call[bool]:
        """Close the connection `number` of `show_clients`. Return whether it existed."""
        return call_of(CloseClient(number), reply.flag)

    @command
    @staticmethod
    def show_audit(*, after: int | None = None, count: int | None = None) -> Call[dict[str, str]]:
        """Return records of the audit log as JSON texts, keyed by their record numbers.

        They follow the record number `after`; without it, they are the newest. `count` says how
        many: by default 20, and at most 1000.
        """
        return call_of(ShowAudit(after, count), reply.text_entries)

    @command
    @staticmethod
    def show_backups() -> Call[dict[str, str]]:
        """Return the dumps on the server by name, with size, time and number of entries."""
        return call_of(ShowBackups(), reply.text_entries)

    @command
    @staticmethod
    def show_cluster() -> Call[dict[str, str]]:
        """Return the members of the cluster."""
        return call_of(ShowCluster(), reply.text_entries)

    @command
    @staticmethod
    def cluster_join(node_id: str, address: str) -> Call[None]:
        """Add the node at `address` (`host:port`) to the cluster."""
        return call_of(ClusterJoin(node_id, address), reply.nothing)

    @command
    @staticmethod
    def cluster_remove(node_id: str) -> Call[None]:
        """Remove a node from the cluster."""
        return call_of(ClusterRemove(node_id), reply.nothing)

    @command
    @staticmethod
    def cluster_maintenance_on(reason: str | None = None) -> Call[None]:
        """Make all nodes read-only, also across failovers. Errors for writes include `reason`."""
        return call_of(ClusterMaintenanceOn("" if reason is None else reason), reply.nothing)

    @command
    @staticmethod
    def cluster_maintenance_off() -> Call[None]:
        """Let the cluster accept writes again."""
        return call_of(ClusterMaintenanceOff(), reply.nothing)

    @command
    @staticmethod
    def show_replication() -> Call[dict[str, str]]:
        """Return the state of replication."""
        return call_of(ShowReplication(), reply.text_entries)

    @command
    @staticmethod
    def promote_follower() -> Call[None]:
        """Make this follower the leader. Raise `PromotionDeniedError`."""
        return call_of(PromoteFollower(), reply.nothing)

    @command
    @staticmethod
    def pause_replication() -> Call[None]:
        """Make this follower stop replicating from the leader; see `resume_replication`."""
        return call_of(PauseReplication(), reply.nothing)

    @command
    @staticmethod
    def resume_replication() -> Call[None]:
        """Follow the leader again."""
        return call_of(ResumeReplication(), reply.nothing)
