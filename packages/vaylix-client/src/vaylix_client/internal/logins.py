"""Login facts for a program that connects with `authenticate=False` and logs in by itself."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_client._base.login_sources import check_exclusive, login_options
from vaylix_client._base.logins import DEFAULT_USER
from vaylix_client._base.settings import logs_in

if TYPE_CHECKING:
    from vaylix_client.aio import Client

__all__ = ["check_exclusive", "login_options", "logs_in", "offers_certificate_login"]


def offers_certificate_login(client: Client) -> bool:
    """Whether the server of a connected client takes users from client certificates."""
    link = client._link  # noqa: SLF001 - the handshake is no public API
    return link is not None and link.tries_certificate((DEFAULT_USER, None))
