"""Connections and locks, shown and ended by administrators."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeAlias

import vaylix_protocol as vtp

if TYPE_CHECKING:
    from vaylix_protocol import Request
    from vaylix_server.commands.actions import Action, Handler
    from vaylix_server.commands.caller import Caller

__all__ = ["CLIENT_HANDLERS", "ClientStatus", "Clients", "OpenConnection"]

# Half of the largest frame, so that the rest of the reply fits, too.
_LISTED_BYTES_MAX: Final = vtp.FRAME_BYTES_MAX // 2


class ClientStatus(NamedTuple):
    """A connection in SHOW CLIENTS."""

    username: str
    # With the port.
    address: str
    age_seconds: float
    idle_seconds: float
    last_command: str
    # Size of the replies that the client has not read yet.
    waiting_bytes: int

    def __str__(self) -> str:
        """Return the value of its entry; only the user name can hold spaces."""
        return (
            f"user={self.username} address={self.address} age={self.age_seconds:.1f} "
            f"idle={self.idle_seconds:.1f} last={self.last_command} waiting={self.waiting_bytes}"
        )


class OpenConnection(Protocol):
    """A session, as administrators see it."""

    def status(self) -> ClientStatus:
        """Return its present state."""

    def end(self, reason: str) -> None:
        """Close it after the replies to all earlier requests; the reason is logged."""


# All connections by their number, oldest first.
Clients: TypeAlias = Mapping[int, OpenConnection]


def _show_clients(caller: Caller, _request: Request) -> Action:
    clients = caller.services.clients
    pairs: list[tuple[bytes, bytes]] = []
    listed_bytes = 0
    for number, client in clients.items():
        pairs.append((b"%d" % number, str(client.status()).encode()))
        listed_bytes += sum(map(len, pairs[-1]))
        if listed_bytes > _LISTED_BYTES_MAX:
            pairs.append((b"more", b"%d" % (len(clients) - len(pairs))))
            break
    return vtp.Entries(tuple(pairs))


def _close_client(caller: Caller, request: Request) -> Action:
    command = request.command
    assert isinstance(command, vtp.CloseClient)
    client = caller.services.clients.get(command.number)
    if client is not None:
        # Later, so that the answer comes first if it is the client's own connection.
        caller.services.loop.call_soon(client.end, f"closed by {caller.actor}")
    return vtp.Bool(client is not None)


def _show_locks(caller: Caller, _request: Request) -> Action:
    return vtp.Entries(
        tuple(
            (f"{username} from {address or 'anywhere'}".encode(), b"seconds=%d" % seconds)
            for username, address, seconds in caller.services.authenticator.locks()
        )
    )


def _unlock_user(caller: Caller, request: Request) -> Action:
    services, command = caller.services, request.command
    assert isinstance(command, vtp.UnlockUser)
    count = services.authenticator.unlock(command.username)
    services.log.info("server.security", f"{caller.actor} unlocked {command.username}")
    return vtp.CountReply(count)


CLIENT_HANDLERS: Final[dict[type[vtp.Command], Handler]] = {
    vtp.ShowClients: _show_clients,
    vtp.CloseClient: _close_client,
    vtp.ShowLocks: _show_locks,
    vtp.UnlockUser: _unlock_user,
}
