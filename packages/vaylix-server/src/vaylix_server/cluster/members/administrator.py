"""The configured administrator in a cluster: the leader logs it when it has changed.

Each node remembers the credentials that it was configured with. When others are configured, it asks
the leader to log them. A node that remembers none, such as a new one with an old environment, must
not bring an old password back: its credentials count only while the log holds no users at all.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_server.access import ADMIN_ROLE, ReconcileAdmin, User
from vaylix_server.access.passwords import hash_password, verify_password
from vaylix_server.cluster.messages import WriteAdmin
from vaylix_server.write.run import FutureOwner, Run

if TYPE_CHECKING:
    from vaylix_node.internal.members.state import ClusterState, StateStore
    from vaylix_node.internal.network.peers import Peers
    from vaylix_node.internal.raft.status import DriverStatus
    from vaylix_server.access import AccessState
    from vaylix_server.settings import Settings
    from vaylix_server.write.write_path import WritePath


RETRY_SECONDS: Final = 1.0


class Administrator:
    """Reconciles the log with the configured credentials.

    The well-known default ones never overwrite anything: they only serve for the first login.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        store: StateStore,
        driver: DriverStatus,
        peers: Peers,
        access: AccessState,
        write_path: WritePath,
    ) -> None:
        self._command = ReconcileAdmin(settings.user, hash_password(settings.password))
        self._password = settings.password
        self._is_default = settings.uses_default_credentials
        self._store = store
        self._driver = driver
        self._peers = peers
        self._access = access
        self._write_path = write_path
        self._timer: asyncio.TimerHandle | None = None

    @property
    def credentials(self) -> tuple[str, str]:
        """The configured name, and the hash of the password."""
        return self._command.username, self._command.password_hash

    @property
    def interim(self) -> tuple[str, User]:
        """Who may log in while no user is in the log."""
        user = User(self._command.password_hash, frozenset((ADMIN_ROLE,)))
        return self._command.username, user

    def complete_state(self, state: ClusterState, *, has_log: bool) -> ClusterState:
        """Return the first cluster state of this node, with the credentials that it remembers."""
        # The first leader logs its administrator, and those of the others count as reconciled.
        # A former standalone server has users: there the configured one applies, as before.
        reconciled = ("", "") if has_log else self.credentials
        return msgspec.structs.replace(state, administrator=reconciled)

    def reconcile(self) -> None:
        """Have the configured credentials logged if need be; retry until that is done."""
        self.stop()
        if not self._is_settled():
            self._timer = asyncio.get_running_loop().call_later(RETRY_SECONDS, self.reconcile)

    def stop(self) -> None:
        """Stop retrying."""
        if self._timer is not None:
            self._timer.cancel()

    def write(self, command: ReconcileAdmin) -> None:
        """Log an administrator, if this node leads."""
        if self._driver.is_active_leader:
            run = Run(FutureOwner(), "")
            run.change = command
            self._write_path.submit(run)

    def _is_settled(self) -> bool:
        command, state = self._command, self._store.state
        if state is None:
            return False
        if self._access.is_empty:
            self.write(command)
            return False
        if self._is_default:
            return True
        known = state.administrator
        is_same_name = known is not None and known[0] == command.username
        if known is not None and is_same_name and verify_password(self._password, known[1]):
            return True
        user = self._access.user(command.username)
        is_written = user is not None and user.password_hash == command.password_hash
        if known is None or is_written:
            # Stored, so that a later start notices a change.
            self._store.update(msgspec.structs.replace(state, administrator=self.credentials))
            return True
        self.write(command)
        leader = self._driver.leader
        if leader is not None:
            self._peers.request(leader[0], WriteAdmin(*self.credentials))
        return False
