"""Users, roles and grants as a part of the applied state.

The state changes by `apply` alone, and depends on the commands in the log alone: two nodes that
applied the same entries know the same users. Everything that needs a clock, randomness or a
password is done before a command is logged.

`revision` counts changes. A session keeps the rights it resolved together with the revision they
belong to, and resolves them anew when it has moved on; so a role change is seen at once. A session
ends when its user is dropped or gets another password.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from itertools import filterfalse
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from vaylix_protocol import ErrorCode, ErrorReply, error_reply
from vaylix_protocol.consul_keys import RESERVED
from vaylix_server.access._changes import CHANGES
from vaylix_server.access._commands import CreateUser, DropUser, ReconcileAdmin, SetPassword
from vaylix_server.access._permissions import Grant, Permission, Rights
from vaylix_server.access._records import ADMIN_ROLE, Role, User

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping

    from vaylix_server.access._commands import AccessCommand, Principal


_DEFAULT_ADMIN = "vaylix"
_RECENT_RIGHTS_MAX = 16
CONFIGURED_ADMINS_MAX = 16
_ON_PASSWORD = (CreateUser, SetPassword, DropUser, ReconcileAdmin)
_UNCHANGED = (0, None)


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
        # For each user whose password was set since this process began: the first revision with
        # that password, and the hash that it has replaced, if any.
        self._passwords: dict[str, tuple[int, str | None]] = {}
        # The rights of each set of roles that a session holds. Roles are immutable, so no entry is
        # ever outdated, and a change costs only the sets that it concerns, once each.
        self._rights: WeakValueDictionary[tuple[frozenset[Role], bool], Rights]
        self._rights = WeakValueDictionary()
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

    def password_revision(self, username: str) -> int:
        """Return the revision that gave the user its password; logins from before it have ended."""
        return self._passwords.get(username, _UNCHANGED)[0]

    def replaced_hash(self, username: str) -> str | None:
        """Return the hash of the user's previous password, if this process has seen it change."""
        return self._passwords.get(username, _UNCHANGED)[1]

    def has_login_ended(self, principal: Principal, *, since: int) -> bool:
        """Return whether the user of a command that was admitted at a revision has a new password.

        That includes another user of the same name.
        """
        return principal != "" and self.password_revision(principal or "") > since

    def rights(self, username: str, *, on_consul_port: bool = False) -> Rights | None:
        """Return what `username` may do, None when the user is missing or disabled.

        A grant of `write` within `@consul/` counts only on the HTTP port, which lets a user end
        only the sessions whose keys that user may write.
        """
        if self.is_empty and self.user(username) is not None:
            return Rights.everything()
        return self._logged_rights(username, with_sessions=on_consul_port)

    def _logged_rights(self, username: str, *, with_sessions: bool = True) -> Rights | None:
        """Return what the log says, the same on every node."""
        user = self._users.get(username)
        if user is None or user.disabled:
            return None
        roles = frozenset(self._roles[name] for name in user.roles if name in self._roles)
        rights = self._rights.get((roles, with_sessions))
        if rights is None:
            grants = (grant for role in roles for grant in role.grants)
            rights = Rights(grants if with_sessions else filterfalse(_writes_sessions, grants))
            self._rights[roles, with_sessions] = rights
            self._recent_rights.append(rights)
        return rights

    def apply(self, commands: Iterable[AccessCommand]) -> list[ErrorReply | None]:
        """Apply committed commands in order; return for each None, or why it changed nothing."""
        refusals: list[ErrorReply | None] = []
        for command in commands:
            name = command.username if isinstance(command, _ON_PASSWORD) else None
            before = None if name is None else self._users.get(name)
            refusals.append(self._apply(command))
            self.revision += 1
            if name is not None:
                self._note_password(name, before)
        return refusals

    def _apply(self, command: AccessCommand) -> ErrorReply | None:
        if isinstance(command, ReconcileAdmin):
            self._reconcile_admin(command)
            return None
        change, rights = CHANGES[type(command)], self.rights_now(command.principal)
        if isinstance(rights, ErrorReply):
            return rights
        if not rights.permits_globally(change.permission):
            return error_reply(ErrorCode.PERMISSION_DENIED)
        return change.apply(command, self._users, self._roles)

    def _note_password(self, username: str, before: User | None) -> None:
        user = self._users.get(username)
        if user is None:
            self._passwords.pop(username, None)
        elif before is None or before.password_hash != user.password_hash:
            self._passwords[username] = (
                self.revision,
                None if before is None else before.password_hash,
            )

    def replace_with(self, other: AccessState) -> None:
        """Hold what another state held."""
        self._adopt(other, other.revision, self._users)
        self.cluster_secret = other.cluster_secret

    def follow(self, other: AccessState, same_users: Container[str]) -> None:
        """Take the users and roles of another state as one change.

        Users that are not among `same_users` have been created anew.
        """
        same = {name: user for name, user in self._users.items() if name in same_users}
        self._adopt(other, self.revision + 1, same)

    def _adopt(self, other: AccessState, revision: int, known: Mapping[str, User]) -> None:
        self.revision = revision
        self._users, self._roles = dict(other.users), dict(other.roles)
        self._managed_admin = other.managed_admin
        self.configured_admins += other.configured_admins
        for name in self._users.keys() | self._passwords.keys():
            self._note_password(name, known.get(name))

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


def _writes_sessions(grant: Grant) -> bool:
    return grant.permission == Permission.WRITE and grant.pattern.encode().startswith(RESERVED)
