"""Repeats SHOW LOCKS, UNLOCK USER and RELOAD SETTINGS at the other servers of the URL.

A reload also goes to the other members of a cluster. For lockouts these only get a warning. So a
script that visits each node gets the result of that node, and waits for no other.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from vaylix_client._call import text_entries
from vaylix_client.errors import ClientError
from vaylix_client.internal.all_nodes import COMMANDS, Combined, combine, node_call, unnamed_servers
from vaylix_client.shell._reports import member_addresses, server_addresses
from vaylix_protocol import ErrorCode, ErrorReply, Health, ReloadSettings, ShowCluster

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_client.shell._connection import ShellConnection
    from vaylix_protocol import Command, Reply


class _Topology(NamedTuple):
    """The node of the session, and the addresses of all servers with its users, by name."""

    node: str
    members: Mapping[str, str]
    engine_servers: Mapping[str, str]


class OtherNodes:
    """The other nodes of one session."""

    def __init__(self, connection: ShellConnection) -> None:
        self._connection = connection
        self._settings = connection.client_settings
        # By address. A server is asked once, since each request counts against the rate limit.
        self._topologies: dict[str, _Topology] = {}

    @property
    def _is_local(self) -> bool:
        return self._settings().socket_path is not None

    def prepare(self, command: Command, *, in_transaction: bool) -> None:
        """Find the present nodes before a reload, whose new password may end the session."""
        if isinstance(command, ReloadSettings) and not (in_transaction or self._is_local):
            self._topologies.clear()
            with suppress(ClientError):
                self._topology(self._settings().address)

    def repeat(self, command: Command, reply: Reply) -> Combined:
        """For one of `COMMANDS`, add the replies of the other nodes."""
        is_reload = isinstance(command, ReloadSettings)
        failure = f"{reply.message} ({reply.code})" if isinstance(reply, ErrorReply) else ""
        # A wrong file at this node keeps no other from reloading.
        is_wrong_file = is_reload and failure.endswith(f"({ErrorCode.INVALID_ARGUMENTS.code})")
        if not isinstance(command, COMMANDS) or (failure and not is_wrong_file):
            return Combined(reply, "", "")
        if is_reload and self._is_local:
            return Combined(
                reply, "" if failure else "a local socket reloads only its own server", ""
            )
        # Imported here, so that other commands start without its modules.
        from vaylix_client.reports import NodeReply  # noqa: PLC0415
        from vaylix_client.shell import _node_reports as nodes  # noqa: PLC0415

        call, settings = node_call(command), self._settings()
        try:
            node, members, engine_servers = self._topology(settings.address)
        except ClientError as error:
            return Combined(reply, "", f"only {settings.address} was reached: {error.message}")
        own = NodeReply(node, {}, {} if failure else call.decode(reply), failure)
        answers = [nodes.Answer(own, settings), *nodes.ask_other_hosts(settings, call, members)]
        if is_reload:
            answers = nodes.with_other_members(answers, call, members)
        replies = [each.reply for each in answers]
        # The URL may spell the address of a member otherwise, or name a load balancer.
        named = [members.get(each.reply.node, each.settings.address) for each in answers]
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
