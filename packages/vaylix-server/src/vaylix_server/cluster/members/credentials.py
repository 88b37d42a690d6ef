"""The key with which a new node and its cluster authenticate each other.

With `--replication-password`, and among new nodes, it derives from the configured credentials.
Otherwise a member goes by the administrator's password as the log has it, so that a change takes
effect at once. The log has only a hash: the member sends its salt, and the new node computes it.
"""

from __future__ import annotations

import hmac
from base64 import b64decode
from typing import TYPE_CHECKING, Final

from vaylix_node.internal.members.credentials import Credentials, key_label
from vaylix_node.internal.network.wire import StreamError
from vaylix_server.access.passwords import DUMMY_HASH, hash_password, verify_password

if TYPE_CHECKING:
    from vaylix_node.internal.network.wire import Hello
    from vaylix_server.access import AccessState
    from vaylix_server.cluster.members.lockout import PeerLockout
    from vaylix_server.settings import Settings


_SALT_BYTES: Final = 16


class PasswordCredentials(Credentials):
    """Derives the keys. Hashes are computed on the loop, 30 ms once for each salt."""

    def __init__(self, settings: Settings, access: AccessState, lockout: PeerLockout) -> None:
        self.configure(settings)
        self._lockout = lockout
        self._explicit_user = settings.replication_user
        # Whether no change in the log affects the credentials.
        self.is_fixed = settings.replication_password is not None or settings.disable_auth
        self._access = access

    def configure(self, settings: Settings) -> None:
        """Take the credentials of a start or a reload."""
        self._user, self._password = settings.peer_credentials
        super().__init__(self._user, self._password.encode())
        # The last salt that a member has sent, and the key for it.
        self._salted = (b"", b"")
        # The last hash that the configured password was checked against, and the outcome.
        self._verified = ("", False)

    @property
    def salt(self) -> bytes:
        """What a member sends in its hello; empty where the configured credentials count."""
        return _salt_of(self._logged_hash) if self._follows_log else b""

    def on_proof(self, hello: Hello, address: str, is_correct: bool) -> None:  # noqa: FBT001
        """Count the proof as a login; raises `StreamError` if the address is locked out."""
        self._lockout.on_proof(hello, address, is_correct)

    def accepts_configured_key(self, address: str) -> bool:
        """Return False after a change of the password, which may have leaked, and for a lockout."""
        return not self._lockout.is_locked(address) and self.is_configured_valid()

    def is_configured_valid(self) -> bool:
        """Return False if the log has replaced the credentials of the flags."""
        if not self._follows_log:
            return True
        phc = self._logged_hash
        if phc != self._verified[0]:
            self._verified = phc, verify_password(self._password, phc)
        return self._logged_user == self._user and self._verified[1]

    def key_of_new_node(self, peer: Hello) -> bytes:
        """Return the key that this node, which is new, shares with a peer."""
        salt = peer.password_salt
        if len(salt) != _SALT_BYTES:
            return self.configured_key()
        if salt != self._salted[0]:
            self._salted = salt, _key_of(self._user, hash_password(self._password, salt=salt))
        return self._salted[1]

    def key_of_member(self, peer: Hello, sent_salt: bytes) -> bytes:
        """Return the key that a new node must know; raises `StreamError` if there is none."""
        if not self._follows_log:
            return self.configured_key()
        phc = self._logged_hash
        if not phc:
            raise StreamError(
                "the administrator was dropped, so its password admits no node; set "
                "--replication-password-file on every node"
            )
        if sent_salt:
            if sent_salt != _salt_of(phc):
                raise StreamError("the administrator's password has just changed")
            return _key_of(self._logged_user, phc)
        if not self.is_configured_valid():
            raise StreamError(
                f"the administrator's password has changed; to admit {peer.node_id}, "
                "reload the members with the new password"
            )
        return self.configured_key()

    @property
    def _follows_log(self) -> bool:
        return not self.is_fixed and self._access.managed_admin is not None

    @property
    def _logged_user(self) -> str:
        return self._explicit_user or self._access.managed_admin or ""

    @property
    def _logged_hash(self) -> str:
        """The hash of the administrator's password; empty if it cannot log in."""
        user = self._access.users.get(self._access.managed_admin or "")
        return "" if user is None or user.disabled else user.password_hash


def _salt_of(phc: str) -> bytes:
    """Return the salt of a hash that `hash_password` can reproduce, else nothing."""
    if len(phc) != len(DUMMY_HASH) or not phc.startswith(DUMMY_HASH.rsplit("$", 2)[0] + "$"):
        return b""
    salt = b64decode(phc.rsplit("$", 2)[1] + "==")
    return salt if len(salt) == _SALT_BYTES else b""


def _key_of(user: str, phc: str) -> bytes:
    return hmac.digest(phc.encode(), key_label(user), "sha256")
