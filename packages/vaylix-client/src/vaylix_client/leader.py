"""Find the leader of a cluster, for programs that open their own connections."""

from __future__ import annotations

from typing import TYPE_CHECKING, Unpack

from vaylix_client._dial import dial_leader
from vaylix_client._route import Route
from vaylix_client._settings import resolve

if TYPE_CHECKING:
    from vaylix_client._settings import ConnectOptions, Settings

__all__ = ["find_leader"]


class _Search(Route):
    """A route that also checks the role of a single server, and remembers where it ended."""

    found: Settings

    @property
    def is_single(self) -> bool:
        return False

    def note_connected(self, node: Settings) -> None:
        self.found = node


async def find_leader(url: str, **options: Unpack[ConnectOptions]) -> tuple[str, int]:
    """Return host and port of the node that accepts writes, which the URL need not name.

    Wait for an election for up to `connect_timeout_seconds`. Raise the same as `connect`.
    """
    settings = resolve(url, options)
    search = _Search(settings)
    login = (settings.user, settings.password) if settings.authenticate else None
    link = await dial_leader(search, login)
    await link.close()
    return search.found.host, search.found.port
