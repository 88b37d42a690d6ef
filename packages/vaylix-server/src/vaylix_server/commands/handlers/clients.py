"""Connections, their slow commands, and login lockouts, for administrators."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import Request
from vaylix_server.commands.handlers.listing import LISTED_BYTES_MAX, bounded_entries
from vaylix_server.commands.spec import (
    Records,
    unlogged,
)

if TYPE_CHECKING:
    from vaylix_server.commands.actions import Action
    from vaylix_server.commands.caller import Caller


def _show_clients(caller: Caller, _request: Request) -> Action:
    clients = caller.services.clients
    pairs: list[tuple[bytes, bytes]] = []
    listed_bytes = 0
    for number, client in clients.items():
        pairs.append((b"%d" % number, str(client.status()).encode()))
        listed_bytes += sum(map(len, pairs[-1]))
        if listed_bytes > LISTED_BYTES_MAX:
            pairs.append((b"more", b"%d" % (len(clients) - len(pairs))))
            break
    return vtp.Entries(tuple(pairs))


def _show_slow(caller: Caller, _request: Request) -> Action:
    recent, cover = caller.services.slow_log.recent, caller.login.readable
    return bounded_entries((b"%d" % number, each.text(cover).encode()) for number, each in recent)


def _close_client(caller: Caller, request: Request) -> Action:
    command = request.command
    assert isinstance(command, vtp.CloseClient)
    client = caller.services.clients.get(command.number)
    if client is not None:
        # Later, so that the answer comes first if it is the client's own connection.
        caller.services.loop.call_soon(client.end, f"closed by {caller.login.actor}")
    return vtp.Bool(client is not None)


def _show_locks(caller: Caller, _request: Request) -> Action:
    cluster, locks = caller.services.cluster, caller.services.authenticator.locks()
    if cluster is not None:
        locks += cluster.lockout.locks()
    return vtp.Entries(
        tuple(
            (f"{username} from {address or 'anywhere'}".encode(), b"seconds=%d" % seconds)
            for username, address, seconds in locks
        )
    )


def _unlock_user(caller: Caller, request: Request) -> Action:
    services, command = caller.services, request.command
    assert isinstance(command, vtp.UnlockUser)
    count = services.authenticator.unlock(command.username)
    if services.cluster is not None:
        count += services.cluster.lockout.unlock(command.username)
    name = services.authenticator.shown_name(command.username)
    services.log.info("server.security", f"{caller.login.actor} unlocked {name}")
    return vtp.CountReply(count)


COMMANDS: Final[Records] = {
    vtp.ShowClients: unlogged(_show_clients, in_maintenance=True),
    vtp.ShowSlow: unlogged(_show_slow, in_maintenance=True),
    vtp.CloseClient: unlogged(_close_client, in_maintenance=True),
    vtp.ShowLocks: unlogged(_show_locks, in_maintenance=True),
    vtp.UnlockUser: unlogged(_unlock_user, names=["username"], in_maintenance=True),
}
