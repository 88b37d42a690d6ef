"""Which node of a cluster gets the load. The search is that of the client library."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from vaylix_client import ClientError, ConnectOptions, connect
from vaylix_client.leader import find_leader

if TYPE_CHECKING:
    from vaylix_bench.plan import Target


_SEARCH_SECONDS: Final = 10.0


def join_address(host: str, port: int) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class Leader:
    """`target` is the node that gets the load: at first the one that was named first."""

    def __init__(self, given: Target) -> None:
        self._given = given
        self.is_cluster = bool(given.other_hosts)
        self.target = given

    @property
    def can_move(self) -> bool:
        """Whether other nodes can be reached in the same way."""
        return self._given.protocol == "vtp2" and self._given.socket_path is None

    @property
    def moved_to(self) -> str | None:
        """The address of the leader, unless it is the one server that was named."""
        is_given = self.target == self._given and not self._given.other_hosts
        return None if is_given else join_address(self.target.host, self.target.port)

    @property
    def url(self) -> str:
        """The URL with which a client follows the leader by itself."""
        given = self._given
        if given.socket_path is not None:
            return f"vaylix+unix://{quote(given.socket_path)}"
        hosts = [(given.host, given.port), *given.other_hosts]
        if self.is_cluster:
            # Also if it is the same: a client checks roles only in a list of hosts.
            hosts.insert(0, (self.target.host, self.target.port))
        return "vaylix://" + ",".join(join_address(*host) for host in hosts)

    @property
    def options(self) -> ConnectOptions:
        """Login and TLS for the client library."""
        given = self._given
        options: ConnectOptions = {"authenticate": False}
        if given.username is not None and given.password is not None:
            options = {"user": given.username}
            if not given.is_default_password:
                options["password"] = given.password
        if given.tls is not None:
            options["ssl"] = given.tls
        return options

    async def check_role(self) -> None:
        """Move to the leader if the one server that was named is a follower."""
        if not self.can_move:
            return
        role = "standalone"
        # A server that does not tell its role gets the load, and may refuse it.
        with suppress(ClientError):
            async with await connect(self.url, **self.options) as client:
                role = (await client.health()).get("role", role)
        self.is_cluster = role != "standalone"
        if role not in {"leader", "standalone"}:
            await self.find()

    async def find(self) -> bool:
        """Look for the leader; return whether it is another node. Raise `ClientError`."""
        options: ConnectOptions = {**self.options, "connect_timeout_seconds": _SEARCH_SECONDS}
        host, port = await find_leader(self.url, **options)
        before, self.target = self.target, replace(self.target, host=host, port=port)
        self.is_cluster = self.is_cluster or self.target != before
        return self.target != before
