"""Keeps a URL of several hosts from leading to servers that do not share their keys. Pure.

A client moves between the hosts of its URL. At two standalone servers it would find other keys, and
get a lock that is held. So a standalone server without a data engine is used only if every host has
answered with the same `run_id`, which is random for each run of a server. A host that
cannot be reached may be another server.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_client.errors import configuration_error

if TYPE_CHECKING:
    from vaylix_client.errors import ConfigurationError


# Logins, and what shell and console ask each server for a report. They need no shared keys.
AT_ANY_SERVER: Final = (
    vtp.Auth,
    vtp.Health,
    vtp.ReloadSettings,
    vtp.SearchAudit,
    vtp.ShowAudit,
    vtp.ShowBackups,
    vtp.ShowClients,
    vtp.ShowLocks,
    vtp.ShowSlow,
    vtp.UnlockUser,
    vtp.WhoAmI,
)


def standalone_error(address: str) -> ConfigurationError:
    """Return the refusal of a standalone server that is one of several hosts."""
    return configuration_error(
        f"{address} is a standalone server, which shares no keys with the other hosts; "
        "name only one host, or run the servers as a cluster or on one data engine"
    )
