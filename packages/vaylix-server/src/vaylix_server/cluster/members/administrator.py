"""The administrator of the configuration, in a cluster: written by the leader, when it has changed.

Each node remembers the pair that it was configured with. When another one is configured, it asks
the leader to log that. A node that remembers none, such as a new one with an old environment, must
not bring an old password back: its pair counts only while the log knows no users at all.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from vaylix_server.access import ADMIN_ROLE, ReconcileAdmin, User
from vaylix_server.access.passwords import hash_password, verify_password
from vaylix_server.write.run import LoneOwner, Run

if TYPE_CHECKING:
    from vaylix_server.access import AccessState
    from vaylix_server.cluster.node import ClusterNode
    from vaylix_server.settings import Settings
    from vaylix_server.write.write_path import WritePath

__all__ = ["Administrator"]

LOOK_SECONDS: Final = 1.0


class Administrator:
    """Sees to it that the log has the configured pair.

    The well-known default pair never overwrites anything: it only serves to get in the first time.
    """

    def __init__(
        self, settings: Settings, *, node: ClusterNode, access: AccessState, write_path: WritePath
    ) -> None:
        self._command = ReconcileAdmin(settings.user, hash_password(settings.password))
        self._password = settings.password
        self._is_default = settings.uses_default_credentials
        self._node = node
        self._access = access
        self._write_path = write_path
        self._timer: asyncio.TimerHandle | None = None

    @property
    def pair(self) -> tuple[str, str]:
        """The configured name, and the hash of the password."""
        return self._command.username, self._command.password_hash

    @property
    def interim(self) -> tuple[str, User]:
        """Who may log in while no user is in the log."""
        user = User(self._command.password_hash, frozenset((ADMIN_ROLE,)))
        return self._command.username, user

    def look(self) -> None:
        """Do what is to be done now, and look again until nothing is."""
        self.stop()
        if not self._is_settled():
            self._timer = asyncio.get_running_loop().call_later(LOOK_SECONDS, self.look)

    def stop(self) -> None:
        """Do nothing more."""
        if self._timer is not None:
            self._timer.cancel()

    def write(self, command: ReconcileAdmin) -> None:
        """Log an administrator, if this node leads."""
        if self._node.driver.is_answering:
            run = Run(LoneOwner(), "")
            run.change = command
            self._write_path.submit(run)

    def _is_settled(self) -> bool:
        node, command, group = self._node, self._command, self._node.group
        if group is None:
            return False
        if self._access.is_empty:
            self.write(command)
            return False
        if self._is_default:
            return True
        known = group.administrator
        is_same_name = known is not None and known[0] == command.username
        if known is not None and is_same_name and verify_password(self._password, known[1]):
            return True
        user = self._access.user(command.username)
        is_written = user is not None and user.password_hash == command.password_hash
        if known is None or is_written:
            node.remember_administrator(self.pair)
            return True
        self.write(command)
        node.ask_for_administrator(command)
        return False
