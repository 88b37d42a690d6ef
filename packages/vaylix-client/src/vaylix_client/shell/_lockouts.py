"""Repeats SHOW LOCKS and UNLOCK USER at the other servers of the URL.

A member that the URL does not name only gets a warning. So a script that visits each node gets the
result of that node, and a client that reaches only one address waits for no other.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from vaylix_client._call import text_entries
from vaylix_client.errors import ClientError
from vaylix_client.internal.lockouts import COMMANDS, Combined, combine, node_call, unnamed_servers
from vaylix_client.reports import NodeReply
from vaylix_client.shell._reports import member_addresses, server_addresses
from vaylix_protocol import ErrorReply, Health, ShowCluster

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from vaylix_client._base.settings import Settings
    from vaylix_client.shell._connection import ShellConnection
    from vaylix_protocol import Command, Reply


class _Topology(NamedTuple):
    """The node of the session, and the addresses of all servers with its users, by name."""

    node: str
    members: Mapping[str, str]
    engine_servers: Mapping[str, str]


class OtherNodes:
    """The other nodes of one session."""

    def __init__(self, connection: ShellConnection, settings: Callable[[], Settings]) -> None:
        self._connection = connection
        self._settings = settings
        # By address. A server is asked once, since each request counts against the rate limit.
        self._topologies: dict[str, _Topology] = {}

    def repeat(self, command: Command, reply: Reply) -> Combined:
        """For a command about lockouts, add the other nodes. A failure there becomes a warning."""
        if not isinstance(command, COMMANDS) or isinstance(reply, ErrorReply):
            return Combined(reply, "", "")
        # Imported here, so that other commands start without its modules.
        from vaylix_client.shell._node_reports import ask_other_hosts  # noqa: PLC0415

        call, settings = node_call(command), self._settings()
        try:
            node, members, engine_servers = self._topology(settings.address)
        except ClientError as error:
            return Combined(reply, "", f"only {settings.address} was reached: {error.message}")
        answers = ask_other_hosts(settings, call, members)
        replies = [NodeReply(node, {}, call.decode(reply)), *(each.reply for each in answers)]
        addresses = (settings.address, *(each.settings.address for each in answers))
        # The URL may spell the address of a member otherwise, or name a load balancer.
        named = [members.get(each.node, at) for each, at in zip(replies, addresses, strict=True)]
        replies += unnamed_servers((members or engine_servers).values(), named)
        return combine(command, replies) if len(replies) > 1 else Combined(reply, "", "")

    def _topology(self, address: str) -> _Topology:
        if address not in self._topologies:
            # On the session's connection: a load balancer may lead a new one to another node.
            health = text_entries(self._connection.exchange(Health()))
            is_alone = health.get("role") == "standalone" and "shared_users" not in health
            cluster = {} if is_alone else text_entries(self._connection.exchange(ShowCluster()))
            self._topologies[address] = _Topology(
                health.get("node_id", address), member_addresses(cluster), server_addresses(cluster)
            )
        return self._topologies[address]
