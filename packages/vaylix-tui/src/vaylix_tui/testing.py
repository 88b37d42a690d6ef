"""Fake nodes and a headless driver, for tests of the console and of its panels.

The *facts* of a node or cluster (`NodeFacts`, `ClusterFacts`) are what the console has learned by
polling it. The functions here make up facts and replies, without a server.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, Self

import vaylix_protocol as vtp
from vaylix_client.testing import ToyServer
from vaylix_tui.app import Console
from vaylix_tui.facts.cluster import ClusterFacts
from vaylix_tui.facts.node import NodeFacts

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from textual.pilot import Pilot

    from vaylix_tui.settings import ConsoleSettings

__all__ = [
    "NAMES",
    "ConsoleDriver",
    "ToyCluster",
    "cluster",
    "electing",
    "entries",
    "health",
    "node",
    "open_console",
    "replication",
    "silent",
]

NAMES: Final = ("node-1", "node-2", "node-3")
_INFO: Final = {
    "server.version": "0.13.0",
    "storage.key_count": "1204311",
    "usage.disk_free_bytes": str(59 * 2**30),
    "usage.disk_total_bytes": str(100 * 2**30),
    "usage.error_replies": "0",
    "usage.latency_us": "none",
    "usage.memory_bytes": str(612 * 2**20),
    "usage.memory_limit_bytes": str(2 * 2**30),
    "usage.uptime_seconds": str(12 * 86_400),
}


class ConsoleDriver:
    """Sends keys and clicks to a headless console, and reads its screen."""

    def __init__(self, console: Console, pilot: Pilot[None]) -> None:
        self.console = console
        self._pilot = pilot

    @property
    def screen(self) -> str:
        """All characters of the screen."""
        # Textual has no public way to read them, except as a picture.
        strips = self.console.screen._compositor.render_strips()  # noqa: SLF001
        return "\n".join(strip.text.rstrip() for strip in strips)

    async def press(self, *keys: str) -> None:
        """Press keys by their names in Textual."""
        for key in keys:
            await self._pilot.press(key)
            if self.console.last_input is not None:
                await self.console.last_input

    async def write(self, text: str) -> None:
        """Press a key for each character."""
        await self.press(*text)

    async def click(self, x: int, y: int) -> None:
        """Click at a column and line of the screen."""
        await self._pilot.click(offset=(x, y))

    async def resize(self, width: int, height: int) -> None:
        """Change the size of the terminal."""
        await self._pilot.resize_terminal(width, height)

    async def see(self, text: str, *, seconds: float = 20.0) -> None:
        """Wait until the screen shows `text`. Raise `AssertionError` after `seconds` without it."""
        try:
            async with asyncio.timeout(seconds):
                while text not in self.screen:
                    await self._pilot.pause(0.02)
                # Let dependent layout, such as the height of a table, settle.
                await self._pilot.pause()
        except TimeoutError:
            raise AssertionError(f"no {text!r} on the screen:\n{self.screen}") from None


@asynccontextmanager
async def open_console(
    settings: ConsoleSettings, *, size: tuple[int, int] = (80, 24)
) -> AsyncIterator[ConsoleDriver]:
    """Run the console without a terminal, and yield its driver. `size` is (columns, lines)."""
    console = Console(settings)
    async with console.run_test(size=size) as pilot:
        yield ConsoleDriver(console, pilot)


class ToyCluster:
    """Three loopback servers with scripted replies: `async with ToyCluster() as toys:`.

    They replicate nothing. `say` sets the replies of one of them.
    """

    def __init__(self) -> None:
        self.nodes = {name: ToyServer(user="ada", password="ada") for name in NAMES}  # noqa: S106
        self._exits = AsyncExitStack()

    async def __aenter__(self) -> Self:
        for server in self.nodes.values():
            await self._exits.enter_async_context(server)
        for name in NAMES:
            self.say(name)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._exits.aclose()

    @property
    def addresses(self) -> dict[str, str]:
        """The `host:port` of each server, by its node name."""
        return {name: f"127.0.0.1:{server.port}" for name, server in self.nodes.items()}

    def say(
        self,
        name: str,
        *,
        leader: str | None = "node-1",
        said: Mapping[str, str] | None = None,
        requests: int = 0,
        **others: Any,  # noqa: ANN401 - those of `replication`
    ) -> None:
        """Set what node `name` answers to HEALTH, SHOW REPLICATION, METRICS, INFO and WHOAMI.

        `said` overrides fields of HEALTH, `requests` is the request count in METRICS, and `others`
        are passed to `replication`.
        """
        replies = self.nodes[name].replies
        shown = replication(name, leader=leader, addresses=self.addresses, **others)
        replies[vtp.Health] = entries(health(name, leader=leader, **(said or {})))
        replies[vtp.ShowReplication] = entries(shown)
        replies[vtp.ShowLocks] = entries({})
        replies[vtp.Metrics] = entries({"vaylix.server.request.count": str(requests)})
        replies[vtp.Info] = entries(_INFO | {"usage.latency_us": f"1000:{requests},inf:0"})
        rights = "read,write,admin,backup,restore,metrics,snapshot,clear,user_admin,role_admin"
        replies[vtp.WhoAmI] = entries({"username": "ada", "permissions": rights})


def _unreachable_address(position: int) -> str:
    """Return an address on which nothing can listen, since the console may poll fake nodes."""
    return f"127.0.0.{position}:0"


def entries(pairs: Mapping[str, str]) -> vtp.Entries:
    """Return an `Entries` reply with these names and values."""
    return vtp.Entries(tuple((key.encode(), value.encode()) for key, value in pairs.items()))


def replication(
    name: str,
    *,
    leader: str | None = "node-1",
    term: int = 7,
    lags: Mapping[str, int] | None = None,
    applied: int = 1_284_913,
    addresses: Mapping[str, str] | None = None,
    silences: Mapping[str, int] | None = None,
) -> dict[str, str]:
    """Return the fields of a fake reply of node `name` to SHOW REPLICATION.

    By the name of a follower, `lags` has the number of log entries that it is behind the leader,
    and `silences` the milliseconds since it last answered. Both apply only if `name` is the
    `leader`.
    """
    pairs = {
        "node_id": name,
        "group_id": "shop",
        "role": "leader" if leader == name else "follower",
        "leader_node_id": leader or "none",
        "write_ack_mode": "majority",
        "current_term": str(term),
        "quorum_size": "2",
        "local_last_applied_sequence": str(applied),
        "commit_sequence": str(applied),
    }
    for position, other in enumerate(NAMES, 1):
        address = (addresses or {}).get(other, _unreachable_address(position))
        pairs[f"member.{other}.advertise_addr"] = address
        pairs[f"member.{other}.voter"] = "true"
        if leader == name != other:
            pairs[f"follower.{other}.lag_entries"] = str((lags or {}).get(other, 0))
            pairs[f"follower.{other}.lag_ms"] = str((silences or {}).get(other, 90))
            pairs[f"follower.{other}.stale"] = "false"
    return pairs


def health(name: str, *, leader: str | None = "node-1", **others: str) -> dict[str, str]:
    """Return the fields of a fake reply of node `name` to HEALTH; `others` override them."""
    pairs = {
        "status": "ready",
        "ready": "true",
        "reason": "none",
        "role": "leader" if leader == name else "follower",
        "maintenance_mode": "false",
        "extensions": "unlock_user,show_locks,show_clients,close_client,show_audit,show_backups",
    }
    if leader != name:
        pairs["follower_phase"] = "streaming"
    return pairs | others


def node(
    name: str,
    *,
    leader: str | None = "node-1",
    term: int = 7,
    lags: Mapping[str, int] | None = None,
    applied: int = 1_284_913,
    said: Mapping[str, str] | None = None,
    **others: Any,  # noqa: ANN401 - any field of the facts
) -> NodeFacts:
    """Return the facts of a node that answered just now.

    `said` overrides fields of its reply to HEALTH, and `others` override fields of `NodeFacts`.
    """
    fields: dict[str, Any] = {
        "address": _unreachable_address(NAMES.index(name) + 1),
        "health": health(name, leader=leader, **(said or {})),
        "replication": replication(name, leader=leader, term=term, lags=lags, applied=applied),
        "age_seconds": 0.1,
        "answer_ms": 0.4,
        "requests_per_second": 4812.0 if name == leader else 212.0,
        "info": _INFO,
        "errors_per_second": 0.0,
        "p50_ms": 0.9 if name == leader else 0.04,
        "p99_ms": 4.2 if name == leader else 0.21,
    }
    return NodeFacts(**(fields | others))


def electing(name: str) -> NodeFacts:
    """Return the facts of a candidate in an election."""
    said = {"ready": "false", "status": "degraded", "reason": "election_in_progress"}
    return node(name, leader=None, said=said | {"role": "candidate"})


def silent(name: str, seconds: float = 41.0, **others: Any) -> NodeFacts:  # noqa: ANN401
    """Return the facts of a node whose last answer came `seconds` ago."""
    fields: dict[str, Any] = {"age_seconds": seconds, "failure": "connection refused"}
    return node(name, **(fields | {"failing_seconds": seconds - 1} | others))


def cluster(*nodes: NodeFacts, **others: Any) -> ClusterFacts:  # noqa: ANN401 - as above
    """Return the facts of a cluster of these nodes, for a console logged in as the user `ada`."""
    fields: dict[str, Any] = {"user": "ada", "leading_seconds": 3600.0}
    return ClusterFacts(nodes=nodes, **(fields | others))
