"""Commands about the server: users and roles, snapshots and backups, operations, cluster.

None of them can be queued in a transaction.
"""

from __future__ import annotations

from contextlib import suppress

import vaylix_protocol as vtp
from vaylix_client import _call as reply
from vaylix_client._call import Call, call_of
from vaylix_client._commands.command import command
from vaylix_client.errors import AlreadyExistsError


def _created_or_existing(answer: vtp.Reply) -> None:
    with suppress(AlreadyExistsError):
        reply.nothing(answer)


class AdminCommands:
    """One method per administrative command; replies made of entries come as dictionaries."""

    __slots__ = ()

    @command
    @staticmethod
    def info() -> Call[dict[str, str]]:
        """Return facts about the server, such as `server.version`."""
        return call_of(vtp.Info(), reply.text_entries)

    @command
    @staticmethod
    def metrics() -> Call[dict[str, str]]:
        """Return the metrics of the connected server, by name."""
        return call_of(vtp.Metrics(), reply.text_entries)

    @command
    @staticmethod
    def metrics_prom() -> Call[str]:
        """Return the metrics of the connected server in the text format of Prometheus."""
        return call_of(vtp.MetricsProm(), reply.text)

    @command
    @staticmethod
    def health() -> Call[dict[str, str]]:
        """Return the health of the connected node.

        The entry `ready` is `"true"` or `"false"`, and `reason` says why a node is not ready.
        """
        return call_of(vtp.Health(), reply.text_entries)

    @command
    @staticmethod
    def whoami() -> Call[dict[str, str]]:
        """Return the `username` of the logged-in user, and its `permissions` on all keys."""
        return call_of(vtp.WhoAmI(), reply.text_entries)

    @command
    @staticmethod
    def save() -> Call[None]:
        """Write a snapshot of all data to the server's disk, and return when it is durable."""
        return call_of(vtp.Save(), reply.nothing)

    @command
    @staticmethod
    def snapshot() -> Call[None]:
        """Write a snapshot of all data to the server's disk (the same as `save`)."""
        return call_of(vtp.Snapshot(), reply.nothing)

    @command
    @staticmethod
    def backup() -> Call[str]:
        """Return a dump of all keys, which `restore` accepts."""
        return call_of(vtp.Backup(), reply.text)

    @command
    @staticmethod
    def backup_to(path: str) -> Call[None]:
        """Have the server write a dump to the file `path`.

        `path` is relative to the server's `--backup-dir`.
        """
        return call_of(vtp.BackupTo(path), reply.nothing)

    @command
    @staticmethod
    def backup_verify(dump: str) -> Call[dict[str, str]]:
        """Check `dump`, the JSON text from `backup`, without restoring it.

        Return facts about the dump, such as its number of keys in `entries`. Raise `BackupError` if
        the dump is invalid.
        """
        return call_of(vtp.BackupVerify(dump), reply.text_entries)

    @command
    @staticmethod
    def backup_verify_from(path: str) -> Call[dict[str, str]]:
        """Like `backup_verify`, for the file `path` in the server's `--backup-dir`."""
        return call_of(vtp.BackupVerifyFrom(path), reply.text_entries)

    @command
    @staticmethod
    def restore(dump: str) -> Call[int]:
        """Replace all keys of the server by those in `dump`, the JSON text from `backup`.

        Return the number of restored keys.
        """
        return call_of(vtp.Restore(dump), reply.count)

    @command
    @staticmethod
    def restore_from(path: str) -> Call[int]:
        """Like `restore`, for the file `path` in the server's `--backup-dir`."""
        return call_of(vtp.RestoreFrom(path), reply.count)

    @command
    @staticmethod
    def restore_check(dump: str) -> Call[int]:
        """Return how many keys `restore` would write, without doing it."""
        return call_of(vtp.RestoreCheck(dump), reply.count)

    @command
    @staticmethod
    def restore_check_from(path: str) -> Call[int]:
        """Return how many keys `restore_from` would write."""
        return call_of(vtp.RestoreCheckFrom(path), reply.count)

    @command
    @staticmethod
    def create_user(username: str, password: str, *, exist_ok: bool = False) -> Call[None]:
        """Create a user without roles.

        With the word `"certificate"` or `"token"` as `password`, the user has no password, and logs
        in with a TLS client certificate or a token such as a JWT. Raise `PasswordPolicyError` if
        the password is too weak.

        If the name is taken, that user keeps its password and roles. The call then raises
        `AlreadyExistsError`, unless `exist_ok` is true.
        """
        decode = _created_or_existing if exist_ok else reply.nothing
        return call_of(vtp.CreateUser(username, password), decode)

    @command
    @staticmethod
    def alter_user(username: str, password: str) -> Call[None]:
        """Change the password of a user, or the login method as in `create_user`.

        A change logs out all other connections of the user. If that is this client's own user,
        call `auth` next, so that its further connections use the new password; replace a pool.

        Raise `NotFoundError` if the user does not exist, and `PasswordPolicyError` if the password
        is too weak.
        """
        return call_of(vtp.AlterUserPassword(username, password), reply.nothing)

    @command
    @staticmethod
    def drop_user(username: str) -> Call[None]:
        """Delete a user.

        Raise `NotFoundError` if the user does not exist, and `LastAdminError` if it is the last
        user with the role `admin`.
        """
        return call_of(vtp.DropUser(username), reply.nothing)

    @command
    @staticmethod
    def create_role(role: str, *, exist_ok: bool = False) -> Call[None]:
        """Create a role without permissions.

        If the name is taken, that role keeps its permissions. The call then raises
        `AlreadyExistsError`, unless `exist_ok` is true.
        """
        return call_of(vtp.CreateRole(role), _created_or_existing if exist_ok else reply.nothing)

    @command
    @staticmethod
    def drop_role(role: str) -> Call[None]:
        """Delete a role.

        Raise `NotFoundError` if the role does not exist, and `ProtectedRoleError` for the role
        `admin`.
        """
        return call_of(vtp.DropRole(role), reply.nothing)

    @command
    @staticmethod
    def grant_role(role: str, username: str) -> Call[None]:
        """Give `role` to a user."""
        return call_of(vtp.GrantRole(role, username), reply.nothing)

    @command
    @staticmethod
    def revoke_role(role: str, username: str) -> Call[None]:
        """Take `role` from a user.

        Raise `LastAdminError` if no user would keep `admin`, and `ServerError` with SRV-040 if
        there is no such role and the user keeps others.
        """
        return call_of(vtp.RevokeRole(role, username), reply.nothing)

    @command
    @staticmethod
    def grant_permission(permission: str, role: str, *, pattern: str = "*") -> Call[None]:
        """Give `role` a permission, such as `"read"`, on the keys that match `pattern`.

        The first `*` in the pattern stands for any characters. Raise `ServerError` with SRV-040
        if the grant would allow nothing, as `backup` on a pattern other than `*`.
        """
        return call_of(vtp.GrantPermission(permission, pattern, role), reply.nothing)

    @command
    @staticmethod
    def revoke_permission(permission: str, role: str, *, pattern: str = "*") -> Call[None]:
        """Undo the `grant_permission` that had exactly these arguments.

        If the role has no such grant, nothing changes. If another of its grants then gives all or
        a part of that right, raise `ServerError` with SRV-040.
        """
        return call_of(vtp.RevokePermission(permission, pattern, role), reply.nothing)

    @command
    @staticmethod
    def show_users() -> Call[dict[str, str]]:
        """Return all users with their roles."""
        return call_of(vtp.ShowUsers(), reply.text_entries)

    @command
    @staticmethod
    def show_roles() -> Call[dict[str, str]]:
        """Return the permissions of each role, by the role's name."""
        return call_of(vtp.ShowRoles(), reply.text_entries)

    @command
    @staticmethod
    def show_grants() -> Call[dict[str, str]]:
        """Like `show_grants_for_user`, for the logged-in user."""
        return call_of(vtp.ShowGrants(), reply.text_entries)

    @command
    @staticmethod
    def show_grants_for_user(username: str) -> Call[dict[str, str]]:
        """Return the roles of a user, and their permissions with the key pattern of each."""
        return call_of(vtp.ShowGrantsForUser(username), reply.text_entries)

    @command
    @staticmethod
    def show_grants_for_role(role: str) -> Call[dict[str, str]]:
        """Return the permissions of a role, with the key pattern of each."""
        return call_of(vtp.ShowGrantsForRole(role), reply.text_entries)

    @command
    @staticmethod
    def maintenance_on(reason: str | None = None) -> Call[None]:
        """Make the connected node refuse writes until `maintenance_off`.

        While that node is the leader, no write to its cluster succeeds. The error for each refused
        write includes `reason`.
        """
        asked = vtp.MaintenanceOn() if reason is None else vtp.MaintenanceOnFor(reason)
        return call_of(asked, reply.nothing)

    @command
    @staticmethod
    def maintenance_off() -> Call[None]:
        """Undo `maintenance_on` at the connected node. `cluster_maintenance_on` stays in effect."""
        return call_of(vtp.MaintenanceOff(), reply.nothing)

    @command
    @staticmethod
    def maintenance_status() -> Call[dict[str, str]]:
        """Return whether the connected node refuses writes for maintenance, in `enabled`.

        If it does, the entry `scope` is `node` after `maintenance_on`, `cluster` after
        `cluster_maintenance_on`, and `node,cluster` after both.
        """
        return call_of(vtp.MaintenanceStatus(), reply.text_entries)

    @command
    @staticmethod
    def show_locks() -> Call[dict[str, str]]:
        """Return the users that the connected node has locked out after failed logins.

        Each entry has the remaining seconds of the lockout. The locks of `lock` are not listed.
        """
        return call_of(vtp.ShowLocks(), reply.text_entries)

    @command
    @staticmethod
    def unlock_user(username: str) -> Call[int]:
        """Let a user who was locked out after failed logins log in at the connected node again.

        Return the number of lockouts ended: a user can have one for each client address, and one
        for all addresses.
        """
        return call_of(vtp.UnlockUser(username), reply.count)

    @command
    @staticmethod
    def reload_settings() -> Call[dict[str, str]]:
        """Have the connected node read its configuration again, and apply the live settings.

        The entry `applied` names these, or is `none`. `pending_restart`, `overruled` and `warning`
        are there if they have something to say. A file with an error changes nothing, and raises
        `ServerError`.
        """
        return call_of(vtp.ReloadSettings(), reply.text_entries)

    @command
    @staticmethod
    def show_clients() -> Call[dict[str, str]]:
        """Describe each client connection of the connected node.

        The key of an entry is the number that `close_client` takes. If the list is too long for
        one reply, a last entry `more` counts the connections that are left out.
        """
        return call_of(vtp.ShowClients(), reply.text_entries)

    @command
    @staticmethod
    def show_slow() -> Call[dict[str, str]]:
        """Describe the last 128 slow commands of the connected node, the newest first.

        The server's `--slow-command-threshold-ms` decides what is slow. The key of an entry is a
        serial number.
        """
        return call_of(vtp.ShowSlow(), reply.text_entries)

    @command
    @staticmethod
    def close_client(number: int) -> Call[bool]:
        """Close the connection `number` of `show_clients`. Return whether it existed."""
        return call_of(vtp.CloseClient(number), reply.flag)

    @command
    @staticmethod
    def show_audit(*, after: int | None = None, count: int | None = None) -> Call[dict[str, str]]:
        """Return records of the connected node's audit log as JSON texts, by serial number.

        Return the records that follow the number `after`, or without `after` the newest ones.
        `count` says how many: by default 20, and at most 1000.
        """
        return call_of(vtp.ShowAudit(after, count), reply.text_entries)

    @command
    @staticmethod
    def search_audit(
        text: str = "",
        *,
        is_key: bool = False,
        user: str | None = None,
        with_logins: bool = True,
        since_ms: int = 0,
        cursor: str | None = None,
        count: int | None = None,
    ) -> Call[dict[str, str]]:
        """Return a page of the connected node's audit records that match, the newest first.

        `text` is a part of a value in the record, or with `is_key` the whole key that was changed.
        `user` has sent the request, or is named in it. `with_logins=False` leaves out successful
        logins. `since_ms` is the earliest Unix time.

        The result has up to `count` records as JSON texts, by serial number: by default 100, and at
        most 1000. Call again with its entry `cursor` until that is empty, also after a page without
        records. The entry `skipped` has a line for each unreadable part or recorded hole.
        """
        search = vtp.SearchAudit(text, is_key, user, with_logins, since_ms, 0, cursor, count)
        return call_of(search, reply.text_entries)

    @command
    @staticmethod
    def show_backups() -> Call[dict[str, str]]:
        """List the dumps (see `backup_to`) in the server's `--backup-dir`, by file name.

        Each entry has the size in bytes. If the dump's manifest file exists, the entry also has
        the time of creation and the number of keys.
        """
        return call_of(vtp.ShowBackups(), reply.text_entries)

    @command
    @staticmethod
    def show_cluster() -> Call[dict[str, str]]:
        """Return the members of the cluster."""
        return call_of(vtp.ShowCluster(), reply.text_entries)

    @command
    @staticmethod
    def cluster_join(node_id: str, address: str) -> Call[None]:
        """Add the node at `address` (`host:port`) to the cluster."""
        return call_of(vtp.ClusterJoin(node_id, address), reply.nothing)

    @command
    @staticmethod
    def cluster_remove(node_id: str) -> Call[None]:
        """Remove a node from the cluster. Raise `ServerError` with SRV-040 for an unknown id."""
        return call_of(vtp.ClusterRemove(node_id), reply.nothing)

    @command
    @staticmethod
    def cluster_maintenance_on(reason: str | None = None) -> Call[None]:
        """Make all nodes refuse writes until `cluster_maintenance_off`, also after a failover.

        The error for each refused write includes `reason`.
        """
        return call_of(vtp.ClusterMaintenanceOn("" if reason is None else reason), reply.nothing)

    @command
    @staticmethod
    def cluster_maintenance_off() -> Call[None]:
        """Undo `cluster_maintenance_on`. The `maintenance_on` of a node stays in effect."""
        return call_of(vtp.ClusterMaintenanceOff(), reply.nothing)

    @command
    @staticmethod
    def show_replication() -> Call[dict[str, str]]:
        """Return the replication state of the connected node, such as its role and health."""
        return call_of(vtp.ShowReplication(), reply.text_entries)

    @command
    @staticmethod
    def promote_follower() -> Call[None]:
        """Make the connected node the leader of its cluster.

        Raise `PromotionDeniedError` if that fails. The node must be a follower that votes in
        elections. The promotion fails if the node does not catch up and win an election in time.
        """
        return call_of(vtp.PromoteFollower(), reply.nothing)

    @command
    @staticmethod
    def pause_replication() -> Call[None]:
        """Make the connected follower stop applying writes, so that its data stay as they are.

        The pause ends with `resume_replication`, a restart, or the node's election as leader.
        """
        return call_of(vtp.PauseReplication(), reply.nothing)

    @command
    @staticmethod
    def resume_replication() -> Call[None]:
        """Undo `pause_replication`: the connected follower applies writes again."""
        return call_of(vtp.ResumeReplication(), reply.nothing)
