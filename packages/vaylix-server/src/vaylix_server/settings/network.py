"""Listeners, connections and timeouts."""

from __future__ import annotations

from dataclasses import dataclass, field

from vaylix_server.settings.kinds import LIVE, U16, U32, Number, Switch, Text, per_node, uniform
from vaylix_server.settings.listen import Endpoint, parse_endpoints


@dataclass(frozen=True, kw_only=True)
class Network:
    """Listeners, connections and timeouts."""

    bind: str = field(
        default="127.0.0.1",
        metadata=per_node(
            Text(1),
            "Hosts or addresses to listen on, comma separated; `::` means all, including IPv4.",
        )
        | {"repeatable": True},
    )
    port: int = field(
        default=9173,
        metadata=per_node(Number(0, U16), "Port to listen on; 0 picks a free one and logs it."),
    )
    local_socket: str | None = field(
        default=None,
        metadata=per_node(
            Text(1),
            "Path of the Unix socket, or `off`; `server.sock` in the data directory when unset. "
            "Root and the server's own user need no password on it. When unset, the socket only "
            "reports health if the key that protects the data is not in the data directory.",
        ),
    )
    transport: str = field(
        default="tcp",
        metadata=uniform(
            Text(1), "Transport for client connections; `vaylix plugins list` shows the choices."
        ),
    )
    max_connections: int = field(
        default=4096,
        metadata=uniform(
            Number(1, 65_536),
            "Maximum number of client connections. A further one replaces one that has not logged "
            "in, or else is refused. The default is lowered to what the limit of file descriptors "
            "allows, but not below 256.",
        )
        | LIVE,
    )
    handshake_timeout_seconds: int = field(
        default=10,
        metadata=uniform(
            Number(1, 3600),
            "Time a new connection has to complete the handshake and then log in or send PING.",
        )
        | LIVE,
    )
    idle_timeout_seconds: int | None = field(
        default=None,
        metadata=uniform(
            Number(1, U32),
            "Close a connection that has neither sent a complete request nor awaited a reply "
            "for this long; unset means never.",
        )
        | LIVE,
    )
    stop_timeout_seconds: int = field(
        default=5,
        metadata=per_node(Number(1, 3600), "Time limit for a graceful shutdown."),
    )
    disable_compression: bool = field(
        default=False,
        metadata=uniform(Switch(), "Never negotiate zstd compression.") | LIVE,
    )
    listen: str | None = field(
        default=None,
        metadata=uniform(
            Text(1),
            "Further wire protocols to serve, each as NAME=HOST:PORT, comma separated; "
            "`vaylix plugins list` shows the names.",
        )
        | {"repeatable": True},
    )
    protocol_options: str | None = field(
        default=None,
        metadata=per_node(
            Text(1),
            "Settings of the protocols in --listen, each as NAME=VALUE, comma separated. Each "
            "also has a flag of its own.",
        )
        | {"repeatable": True},
    )

    @property
    def endpoints(self) -> tuple[Endpoint, ...]:
        """The parts of `listen`."""
        return parse_endpoints(self.listen)

    @property
    def bind_hosts(self) -> tuple[str, ...]:
        """The hosts and addresses of `bind`."""
        return tuple(host.strip() for host in self.bind.split(","))
