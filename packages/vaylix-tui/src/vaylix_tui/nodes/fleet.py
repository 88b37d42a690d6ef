"""Polling of all nodes: discovers members, merges their replies, and keeps history."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from vaylix_tui.facts.cluster import ClusterFacts, members_of
from vaylix_tui.facts.history import History
from vaylix_tui.facts.journal import Journal
from vaylix_tui.facts.rights import Rights
from vaylix_tui.facts.text import Grade
from vaylix_tui.nodes.watcher import INTERVAL_SECONDS, Watcher

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from vaylix_tui.facts.node import NodeFacts
    from vaylix_tui.nodes.access import Access


# The limit of member discovery; a Raft cluster is far smaller.
NODES_MAX: Final = 32
_INTERVALS_SECONDS: Final = (0.5, 1.0, 2.0, 5.0, 10.0, 30.0)


class Fleet:
    """Polls nodes from `start` to `stop`, and calls `tell` after each poll.

    `places` maps member names to addresses that override the advertised ones.
    """

    def __init__(
        self,
        access: Access,
        addresses: Sequence[str],
        *,
        finds_members: bool = True,
        places: Mapping[str, str] | None = None,
        is_read_only: bool = False,
        tell: Callable[[], None] = lambda: None,
    ) -> None:
        self.access = access
        self.cluster = ClusterFacts()
        self.history = History()
        self.journal = Journal()
        self.interval_seconds = INTERVAL_SECONDS
        self._on_update = tell
        self._paused_at: tuple[float, float] | None = None
        self._finds_members = finds_members
        self._address_overrides = dict(places or {})
        self._is_read_only = is_read_only
        self._seed_addresses = tuple(addresses)
        self._watchers: dict[str, Watcher] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._sampled_at = 0.0

    def start(self) -> None:
        """Start polling the seed addresses."""
        for address in self._seed_addresses:
            self._watch(address)
        self.look()

    async def stop(self) -> None:
        """Stop all watchers and close their connections."""
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    @property
    def rights(self) -> Rights:
        """What the user may do."""
        known = (watcher.whoami for watcher in self._watchers.values())
        whoami = next((each for each in known if each is not None), None)
        return Rights.of(whoami, is_read_only=self._is_read_only)

    @property
    def user(self) -> str:
        """The name of the user; empty where servers ask for none."""
        login = self.access.login
        is_guess = login is not None and login.is_default
        if is_guess or (login is None and "token_file" in self.access.options):
            # Only the server knows the user of a token or a certificate.
            for watcher in self._watchers.values():
                if watcher.whoami and "username" in watcher.whoami:
                    return watcher.whoami["username"]
        return "" if login is None else login.user

    @property
    def paused_at(self) -> float | None:
        """The wall-clock time at which polling was paused; `None` while it runs."""
        return None if self._paused_at is None else self._paused_at[1]

    def pause(self) -> None:
        """Pause or resume polling. While paused, the facts do not age."""
        self._paused_at = None if self._paused_at else (time.monotonic(), time.time())
        for watcher in self._watchers.values():
            watcher.is_paused = self._paused_at is not None
            if not watcher.is_paused:
                watcher.wake()

    def change_pace(self, steps: int) -> None:
        """Lengthen (positive `steps`) or shorten the polling interval."""
        position = _INTERVALS_SECONDS.index(self.interval_seconds) + steps
        self.interval_seconds = _INTERVALS_SECONDS[
            max(0, min(position, len(_INTERVALS_SECONDS) - 1))
        ]
        for watcher in self._watchers.values():
            watcher.interval_seconds = self.interval_seconds
            watcher.wake()

    def wake(self) -> None:
        """Poll all nodes now."""
        for watcher in self._watchers.values():
            watcher.wake()

    def log_in(self, access: Access) -> None:
        """Switch to another login on all nodes."""
        self.access = access
        for watcher in self._watchers.values():
            watcher.whoami = None
        self.wake()

    def look(self) -> ClusterFacts:
        """Merge the latest replies into `cluster`, update journal and history, and return it."""
        now, wall = self._paused_at or (time.monotonic(), time.time())
        login = self.access.login
        nodes = _distinct([watcher.facts(now) for watcher in self._watchers.values()])
        cluster = ClusterFacts(
            nodes=tuple(nodes),
            user=self.user,
            login_refusal=None if login is None else login.refusal,
        )
        if self._paused_at is None:
            if self._finds_members and self._discover_members(cluster):
                return self.look()
            if cluster.login_refusal is None:
                self.journal.observe(cluster, now, wall)
            if now - self._sampled_at >= self.interval_seconds:
                self._sampled_at = now
                self.history.add(cluster)
        before = self.cluster
        self.cluster = replace(
            cluster,
            handover_seconds=self.journal.handover_seconds(now),
            leading_seconds=self.journal.leading_seconds(now),
            leaderless_seconds=self.journal.leaderless_seconds(now),
        )
        # A node that has come back must not be called unreachable for the rest of its backoff.
        for address in (_vouched_for(self.cluster) - _vouched_for(before)) & self._watchers.keys():
            self._watchers[address].wake()
        return self.cluster

    def _watch(self, address: str, member: str | None = None) -> None:
        watcher = Watcher(address, lambda: self.access, self._on_update)
        watcher.member = member
        watcher.interval_seconds = self.interval_seconds
        self._watchers[address] = watcher
        task = asyncio.create_task(watcher.run(), name=f"watch {address}")
        task.add_done_callback(lambda ended: self._on_watcher_done(address, ended))
        self._tasks[address] = task

    def _on_watcher_done(self, address: str, task: asyncio.Task[None]) -> None:
        """Record in the journal that a watcher has crashed."""
        if not task.cancelled() and task.exception() is not None:
            text = f"{address} is no longer polled: {task.exception()!r}"
            self.journal.note(time.time(), Grade.BAD, text)

    def _discover_members(self, cluster: ClusterFacts) -> bool:
        """Start polling new members and drop removed ones; return whether their number changed."""
        if any(not node.is_asked for node in cluster.nodes):
            return False
        known = {node.name for node in cluster.nodes}
        before = len(self._watchers)
        # Not the missing initial members: one with another password would end all logins.
        for name, advertised in (cluster.members or cluster.initial_members("present")).items():
            address = self._address_overrides.get(name, advertised)
            if address in self._watchers:
                self._watchers[address].member = name
            elif name not in known and len(self._watchers) < NODES_MAX and ":" in address:
                self._watch(address, name)
        members = cluster.members.keys()
        for node in cluster.nodes:
            if node.name in members:
                self._watchers[node.address].member = node.name
        for address, watcher in list(self._watchers.items()):
            # Only the leader's member list is authoritative for removals.
            if cluster.leader and members and watcher.member and watcher.member not in members:
                self.journal.note(
                    time.time(), Grade.NOTE, f"{watcher.member} is no longer a member"
                )
                self._tasks.pop(address).cancel()
                del self._watchers[address]
        return len(self._watchers) != before


def _vouched_for(cluster: ClusterFacts) -> set[str]:
    """Return the addresses that do not answer, although other nodes say that they are up."""
    nodes = (*cluster.hidden, cluster.find(cluster.leader_name))
    return {node.address for node in nodes if node is not None and node.failure is not None}


def _distinct(nodes: list[NodeFacts]) -> list[NodeFacts]:
    """Deduplicate nodes that are known under several addresses, and sort them by name.

    An address that never answered may belong to a member that is known under another address.
    """
    best: dict[str, NodeFacts] = {}
    for node in nodes:
        other = best.get(node.name)
        if other is None or (node.answers and not other.answers):
            best[node.name] = node
    members = {name for node in nodes for name in members_of(node.replication)}
    is_complete = bool(members) and members <= best.keys()
    found = [
        node
        for name, node in best.items()
        if name in members or node.age_seconds is not None or not is_complete
    ]
    return sorted(found, key=lambda node: node.name)
