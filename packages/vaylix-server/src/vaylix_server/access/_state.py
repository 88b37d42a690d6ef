"""Users, roles and grants as a part of the applied state.

The state changes by `apply` alone, and depends on the commands in the log alone: two nodes that
applied the same entries know the same users. Everything that needs a clock, randomness or a
password is done before a command is logged.

`revision` counts changes. A session keeps the rights it resolved together with the revision they
belong to, and resolves them anew when it has moved on; so a role change is seen at once, and the
session of a dropped user has no user any more.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from vaylix_protocol import ErrorCode, ErrorReply, error_reply
from vaylix_server.access._changes import CHANGES
from vaylix_server.access._commands import CreateUser, DropUser, ReconcileAdmin
from vaylix_server.access._permissions import Grant, Permission, Rights
from vaylix_server.access._records import ADMIN_ROLE, Role, User

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping

    from vaylix_server.access._commands import AccessCommand, Principal


_DEFAULT_ADMIN = "vaylix"
_RECENT_RIGHTS_MAX = 16
CONFIGURED_ADMINS_MAX = 16


class AccessState:
    """The applied access-control state. Not thread safe; reads return immutable values."""

    def __init__(
        self,
        *,
        users: Mapping[str, User] | None = None,
        roles: Mapping[str, Role] | None = None,
        managed_admin: str | None = None,
        revision: int = 0,
        cluster_secret: bytes = b"",
        configured_hash: str | None = None,
    ) -> None:
        self._users = dict(users or {})
        self._roles = dict(roles or {})
        self._managed_admin = managed_admin
        # The latest credentials that a configuration has set, oldest first, whatever has changed
        # since. Nodes may differ in them, since a snapshot has only the last: no entry reads them.
        self.configured_admins: deque[ReconcileAdmin] = deque(maxlen=CONFIGURED_ADMINS_MAX)
        if managed_admin is not None:
            phc = configured_hash or self.managed_hash
            self.configured_admins.append(ReconcileAdmin(managed_admin, phc))
        self.revision = revision
        # Authenticates other nodes; see `cluster.members.secret`. No revision counts it.
        self.cluster_secret = cluster_secret
        # At which revision a user was created since this process began.
        self._created_at: dict[str, int] = {}
        # The rights of each set of roles that a session holds. Roles are immutable, so no entry is
        # ever outdated, and a change costs only the sets that it concerns, once each.
        self._rights: WeakValueDictionary[frozenset[Role], Rights] = WeakValueDictionary()
        # Keeps the newest of them between the sessions of clients that connect for each request.
        self._recent_rights: deque[Rights] = deque(maxlen=_RECENT_RIGHTS_MAX)
        # Who may do everything while no entry has been applied: the configured administrator of a
        # node whose cluster is still bootstrapping. Belongs to this node, not to the state.
        self.interim_admin: tuple[str, User] | None = None

    @property
    def users(self) -> Mapping[str, User]:
        """All users by name; not to be kept."""
        return self._users

    @property
    def roles(self) -> Mapping[str, Role]:
        """All roles by name; not to be kept."""
        return self._roles

    @property
    def is_empty(self) -> bool:
        """Whether no access-control entry has been applied yet."""
        return self.revision == 0

    @property
    def managed_admin(self) -> str | None:
        """The user that the configuration manages, None before the first entry."""
        return self._managed_admin

    @property
    def is_admin_altered(self) -> bool:
        """Whether a command has changed or dropped the last configured credentials."""
        configured = self.configured_admins
        return bool(configured) and configured[-1].password_hash != self.managed_hash

    @property
    def managed_hash(self) -> str:
        """The present password hash of `managed_admin`; empty if there is no such user."""
        user = None if self._managed_admin is None else self._users.get(self._managed_admin)
        return "" if user is None else user.password_hash

    def user(self, username: str) -> User | None:
        """Return the user of that name, None when there is none."""
        interim = self.interim_admin
        if interim is not None and self.is_empty and interim[0] == username:
            return interim[1]
        return self._users.get(username)

    def created_at(self, username: str) -> int:
        """Return the revision that created the user, which tells users of one name apart."""
        return self._created_at.get(username, 0)

    def is_recreated(self, principal: Principal, *, since: int) -> bool:
        """Return whether the user of a command that was admitted at a revision has a successor."""
        return principal != "" and self.created_at(principal or "") > since

    def rights(self, username: str) -> Rights | None:
        """Return what `username` may do, None when the user is missing or disabled."""
        if self.is_empty and self.user(username) is not None:
            return Rights.everything()
        return self._logged_rights(username)

    def _logged_rights(self, username: str) -> Rights | None:
        """Return what the log says, the same on every node."""
        user = self._users.get(username)
        if user is None or user.disabled:
            return None
        roles = frozenset(self._roles[name] for name in user.roles if name in self._roles)
        rights = self._rights.get(roles)
        if rights is None:
            rights = self._rights[roles] = Rights(grant for role in roles for grant in role.grants)
            self._recent_rights.append(rights)
        return rights

    def apply(self, commands: Iterable[AccessCommand]) -> list[ErrorReply | None]:
        """Apply committed commands in order; return for each None, or why it changed nothing."""
        refusals: list[ErrorReply | None] = []
        for command in commands:
            refusal = None
            if isinstance(command, ReconcileAdmin):
                self._reconcile_admin(command)
            else:
                change, rights = CHANGES[type(command)], self.rights_now(command.principal)
                if isinstance(rights, ErrorReply):
                    refusal = rights
                elif not rights.permits_globally(change.permission):
                    refusal = error_reply(ErrorCode.PERMISSION_DENIED)
                else:
                    refusal = change.apply(command, self._users, self._roles)
                if refusal is None and isinstance(command, CreateUser):
                    self._created_at[command.username] = self.revision
                elif refusal is None and isinstance(command, DropUser):
                    self._created_at.pop(command.username, None)
            refusals.append(refusal)
            self.revision += 1
        return refusals

    def replace_with(self, other: AccessState) -> None:
        """Hold what another state held.

        A user whose password differs may be another user of that name, and has to log in again.
        """
        for name, user in other.users.items():
            known = self._users.get(name)
            if known is None or known.password_hash != user.password_hash:
                self._created_at[name] = other.revision
        self._users, self._roles = dict(other.users), dict(other.roles)
        self._managed_admin = other.managed_admin
        self.configured_admins += other.configured_admins
        self.revision = other.revision
        self.cluster_secret = other.cluster_secret

    def follow(self, other: AccessState, same_users: Container[str]) -> None:
        """Take the users and roles of another state as one change; `same_users` keep sessions."""
        self.revision += 1
        self._created_at = {
            name: self.created_at(name) if name in same_users else self.revision
            for name in other.users
        }
        self._users, self._roles = dict(other.users), dict(other.roles)
        self._managed_admin = other.managed_admin
        self.configured_admins += other.configured_admins

    def rights_now(self, principal: Principal) -> Rights | ErrorReply:
        """Return what the principal of a logged command may do by now; "" may do everything."""
        if principal == "":
            return Rights.everything()
        rights = self._logged_rights(principal or "")
        return error_reply(ErrorCode.AUTH_REQUIRED) if rights is None else rights

    def _reconcile_admin(self, command: ReconcileAdmin) -> None:
        predecessor = self._managed_admin
        everything = frozenset(Grant(permission, "*") for permission in Permission)
        admin = self._roles.get(ADMIN_ROLE, Role(frozenset()))
        self._roles[ADMIN_ROLE] = Role(admin.grants | everything)
        existing = self._users.get(command.username, User("", frozenset()))
        self._users[command.username] = replace(
            existing,
            password_hash=command.password_hash,
            roles=existing.roles | {ADMIN_ROLE},
            disabled=False,
        )
        # The default account is retired together with the predecessor: once another name is
        # configured, `vaylix` must not stay with its well-known password.
        for retired in (predecessor, _DEFAULT_ADMIN):
            if retired is not None and retired != command.username:
                self._drop_if_admin(retired)
        self._managed_admin = command.username
        self.configured_admins.append(command)

    def _drop_if_admin(self, username: str) -> None:
        user = self._users.get(username)
        if user is not None and ADMIN_ROLE in user.roles:
            del self._users[username]
