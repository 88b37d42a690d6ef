"""Find the leader of a cluster, for programs that open their own connections."""

from __future__ import annotations

from typing import TYPE_CHECKING, Unpack

from vaylix_client._aio.dial import dial_leader
from vaylix_client._base.settings import resolve
from vaylix_client._connection.route import Route
from vaylix_client.url import split_address

if TYPE_CHECKING:
    from vaylix_client._base.settings import ConnectOptions

__all__ = ["find_leader"]


class _Search(Route):
    """A route that also checks the role of a single server."""

    @property
    def is_single(self) -> bool:
        return False


async def find_leader(url: str, **options: Unpack[ConnectOptions]) -> tuple[str, int]:
    """Return host and port of the node that accepts writes, which the URL need not name.

    Wait for an election for up to `connect_timeout_seconds`. Raise the same as `connect`.

    For the URL of a Unix socket, return the default host and port, whether or not the server
    listens there.
    """
    settings = resolve(url, options)
    login = (settings.user, settings.password) if settings.authenticate else None
    link = await dial_leader(_Search(settings), login, None)
    await link.close()
    if settings.socket_path is not None:
        return settings.host, settings.port
    return split_address(link.address)
