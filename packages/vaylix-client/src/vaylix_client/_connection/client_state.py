"""The state that asyncio and blocking clients have in common."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Generic, Protocol, TypeVar

from vaylix_client._connection.route import Route
from vaylix_client._connection.session import Cause

if TYPE_CHECKING:
    from vaylix_client._base.settings import Settings


CLOSED: Final = Cause.io_error("this client is closed")


class _AnyLink(Protocol):
    @property
    def is_usable(self) -> bool: ...


LinkT = TypeVar("LinkT", bound=_AnyLink)


class ClientState(Generic[LinkT]):
    """The connection, the login of the next connections, and whether the client is closed."""

    def __init__(self, settings: Settings, route: Route | None) -> None:
        self._settings = settings
        self._configured_login = settings.login
        self._login = self._configured_login
        self._link: LinkT | None = None
        # Of the latest connection, also after it has ended.
        self._address: str | None = None
        self._route = route or Route(settings)
        self._is_closed = False

    @property
    def is_connected(self) -> bool:
        """Whether there is a connection, as far as this side knows."""
        return self._link is not None and self._link.is_usable

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called; nothing can be done with this client any more."""
        return self._is_closed

    @property
    def has_configured_identity(self) -> bool:
        """Whether the login is still the one that the client was made with."""
        return self._login == self._configured_login

    def _check_open(self) -> None:
        if self._is_closed:
            raise CLOSED.not_sent()
