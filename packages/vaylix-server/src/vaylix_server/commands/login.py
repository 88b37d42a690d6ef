"""The user of one connection, and the rights of that user."""

from __future__ import annotations

from contextlib import contextmanager
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorCode, ErrorReply, error_reply, refusals
from vaylix_server.access import Permission, Rights, SetPassword
from vaylix_server.access.passwords import verify_password

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from vaylix_server.access import KeyCover, Principal, UserCommand
    from vaylix_server.commands.services import Services
    from vaylix_server.interfaces import Identity


# Takes 30 ms on the loop, once for all who logged in with a password before there were users.
_is_configured_password: Final = lru_cache(maxsize=4)(verify_password)


class Login:
    """Follows the changes of users and roles at each `refresh_rights`.

    Only `Caller` sets `is_unconfirmed` and calls `clear`, since these decide its native path.
    """

    def __init__(self, services: Services, *, on_consul_port: bool) -> None:
        self._services = services
        self._on_consul_port = on_consul_port
        self._access = services.access
        self.username: str | None = None
        # The user whose roles count for what is logged, if there is one.
        self._logged_user: str | None = None
        # None until a login. Without authentication, everyone has all rights.
        self.rights: Rights | None = Rights.everything() if services.settings.disable_auth else None
        # The keys that listings may name; None if there are none.
        self.readable: KeyCover | None = None
        self._rights_revision = services.access.revision
        self._password_revision = 0
        # The configured password, if it has logged the client in before this node had users.
        self._interim_password: str | None = None
        # The hash of a password that this client is giving to its own user.
        self._own_new_hash: str | None = None
        # Whether the operating system authenticated the client, so that it needs no login.
        self.is_local = False
        self.may_log_in = True
        # Set by the session: the user that the client's certificate names, and its login.
        self.certificate: Identity | None = None
        self.try_certificate: Callable[[], None] | None = None
        # For the next audit record of a login: its method, and why its proof was refused.
        self.audit_details: dict[str, str] = {}
        # On a served path: whether a read index came before the login that is under way.
        self.are_users_confirmed = False
        # Whether the login was checked against users that may be outdated.
        self.is_unconfirmed = False
        self._update_readable()

    @property
    def actor(self) -> str:
        """The user as lines of the event log name them."""
        return self.username or "an anonymous client"

    @property
    def principal(self) -> Principal:
        """The user as entries of the log name them."""
        name = self._logged_user
        return "" if name is None else name or None

    @property
    def is_authenticated(self) -> bool:
        """Whether the client has logged in, or need not."""
        return self.rights is not None

    def log_in(self, username: str) -> None:
        """Take the identity of this user."""
        access = self._access
        self.username = username
        self._password_revision = access.password_revision(username)
        self._interim_password = self._services.settings.password if access.is_empty else None
        self.is_local = False
        if not self._services.settings.disable_auth:
            self._logged_user = username
            self.rights = access.rights(username, on_consul_port=self._on_consul_port)
        self._update_readable()

    def authenticate_local(self, username: str, rights: Rights) -> None:
        """Give a client of the local socket rights that depend on no user or role."""
        self.username = username
        self.rights = rights
        self.is_local = True
        self._update_readable()

    def clear(self) -> None:
        """Forget the user."""
        self.username = self._logged_user = None
        self.is_unconfirmed = False
        if not self._services.settings.disable_auth:
            self.rights = None
        self._update_readable()

    def refresh_rights(self) -> None:
        """Apply changed roles, and end the login of a dropped user or a replaced password.

        Called before requests are checked.
        """
        access = self._access
        if self._rights_revision == access.revision:
            return
        self._rights_revision = access.revision
        if self.username is not None and not self.is_local:
            is_valid = self._knows_password(self.username)
            self.log_in(self.username)
            if not is_valid:
                self.rights = None
        if self.rights is None:
            # A later user of the same name is a different one.
            self.username = None
            self._update_readable()
            if self._logged_user is None and self.try_certificate is not None:
                # This node may not have known the user at the time of the handshake.
                self.try_certificate()

    @contextmanager
    def kept_through(self, change: UserCommand) -> Iterator[None]:
        """Let this login outlast a change of its own password that is applied within the block."""
        if isinstance(change, SetPassword) and change.username == self.username:
            self._own_new_hash = change.password_hash
        try:
            yield
        finally:
            self.refresh_rights()
            self._own_new_hash = None

    def _knows_password(self, username: str) -> bool:
        """Return whether the client has shown or chosen the present password of its user."""
        user, settings = self._access.user(username), self._services.settings
        if user is None or settings.disable_auth:
            return settings.disable_auth
        if self._interim_password is not None:
            # The configured administrator has a hash with another salt on each node.
            return _is_configured_password(self._interim_password, user.password_hash)
        is_same = self._access.password_revision(username) == self._password_revision
        return is_same or user.password_hash == self._own_new_hash

    def readable_by(self, principal: Principal) -> KeyCover | None:
        """Return the keys that listings may name to the user of a run by now."""
        rights = self._access.rights_now(principal)
        return None if isinstance(rights, ErrorReply) else rights.cover(Permission.READ)

    def denial(self) -> ErrorReply:
        """Return the reply to a request for which this client lacks the permission."""
        denied = ErrorCode.PERMISSION_DENIED
        if self.may_log_in:
            return error_reply(denied)
        return denied.reply(
            f"{denied.message()}: this socket only reports health, since the storage key is not in "
            "the data directory; use the port, or start the server with --local-socket and its path"
        )

    def explain_refusal(self, refusal: ErrorReply) -> ErrorReply:
        """Return the refusal of a login with its cause, if the certificate names no user."""
        if self.try_certificate is None or self.certificate is not None:
            return refusal
        flag = f"--tls-client-user {self._services.settings.tls_client_user}"
        why = f"{refusals.NAMELESS_CERTIFICATE}, since {flag} needs exactly one such name in it"
        return ErrorReply(refusal.code, refusal.name, f"{refusal.message}; {why}")

    def _update_readable(self) -> None:
        rights = self.rights
        self.readable = None if rights is None else rights.cover(Permission.READ)
