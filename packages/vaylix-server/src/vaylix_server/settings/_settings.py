"""The settings of a server, checked as a whole."""

from __future__ import annotations

from dataclasses import dataclass

from vaylix_server.errors import SettingsError
from vaylix_server.settings.audit import Audit
from vaylix_server.settings.limits import Limits
from vaylix_server.settings.network import Network
from vaylix_server.settings.operations import Operations
from vaylix_server.settings.replication import Replication
from vaylix_server.settings.security import Security
from vaylix_server.settings.storage import Storage
from vaylix_server.settings.tls import Tls

__all__ = ["Settings"]


# The last base comes first in `--help`.
@dataclass(frozen=True, kw_only=True)
class Settings(Operations, Audit, Replication, Limits, Security, Storage, Tls, Network):
    """A complete, validated configuration. Raises `SettingsError` for one that cannot work."""

    def __post_init__(self) -> None:
        """Refuse settings that contradict each other."""
        Storage.check(self)
        Limits.check(self)
        Tls.check(self)
        Operations.check(self)
        if self.forms_cluster:
            Replication.check_cluster(self)
            if self.peer_credentials == ("vaylix", "vaylix"):
                raise SettingsError(
                    "a cluster cannot use the default credentials: set --replication-password, or "
                    "--user and --password-file, to the same values on every node"
                )
        if not (self.user and self.password and all(self.bind_hosts)):
            raise SettingsError("--user, --password and each part of --bind must not be empty")
        if len(self.user.encode()) > self.max_key_bytes:
            raise SettingsError("--user is longer than --max-key-bytes, so it could never log in")
        if len(self.password.encode()) > self.max_value_bytes:
            raise SettingsError("the password is longer than --max-value-bytes allows")

    @property
    def peer_credentials(self) -> tuple[str, str]:
        """The user and password that nodes authenticate with during bootstrap."""
        return (self.replication_user or self.user, self.replication_password or self.password)
