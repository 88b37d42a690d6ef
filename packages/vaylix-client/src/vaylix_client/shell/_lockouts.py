"""Repeats SHOW LOCKS and UNLOCK USER at the other nodes, after the session's node has replied."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_client._call import text_entries
from vaylix_client.errors import ClientError
from vaylix_client.internal.lockouts import COMMANDS, Combined, combine, node_call, unnamed_servers
from vaylix_client.reports import NodeReply
from vaylix_client.shell._reports import server_addresses
from vaylix_protocol import ErrorReply, Health, ShowCluster

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client._base.settings import Settings
    from vaylix_client.shell._connection import ShellConnection
    from vaylix_protocol import Command, Reply


class OtherNodes:
    """The other nodes of one session."""

    def __init__(self, connection: ShellConnection, settings: Callable[[], Settings]) -> None:
        self._connection = connection
        self._settings = settings
        # A standalone server is asked once, since each request counts against the rate limit.
        self._is_single = False

    def repeat(self, command: Command, reply: Reply) -> Combined:
        """For a command about lockouts, add the other nodes. A failure there becomes a warning."""
        if self._is_single or not isinstance(command, COMMANDS) or isinstance(reply, ErrorReply):
            return Combined(reply, "", "")
        # Imported here, so that other commands start without its modules.
        from vaylix_client.shell._node_reports import ask_all  # noqa: PLC0415

        call, settings = node_call(command), self._settings()
        try:
            # On the session's connection: a load balancer may lead a new one to another node.
            health = text_entries(self._connection.exchange(Health()))
            is_member, is_shared = health.get("role") != "standalone", "shared_users" in health
            self._is_single = not (settings.other_hosts or is_member or is_shared)
            if self._is_single:
                return Combined(reply, "", "")
            cluster = text_entries(self._connection.exchange(ShowCluster())) if is_shared else {}
            own = NodeReply(health.get("node_id", settings.address), health, call.decode(reply))
            answers, notes = ask_all(settings, call, skipped=own.node)
        except ClientError as error:
            return Combined(reply, "", f"only {settings.address} was reached: {error.message}")
        others = [answer.reply for answer in answers if answer.reply.node != own.node]
        named = [answer.settings.address for answer in answers]
        others += unnamed_servers(server_addresses(cluster).values(), named)
        combined = combine(command, [own, *others])
        return combined._replace(warning="; ".join(filter(None, (combined.warning, *notes))))
