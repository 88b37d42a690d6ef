"""The clocks of a simulated cluster: wrong ones, steps, and the check that lifetimes hold."""

from __future__ import annotations

import asyncio
import random

from vaylix_protocol import ErrorReply
from vaylix_replication.messages import Append, Heartbeat, InstallSnapshot, VoteReply
from vaylix_storage import commands as log

# Two clocks that are this far off still differ by less than a minute.
OFFSET_MS_MAX = 28_000
SLEW = 0.01
# Each failover prolongs a lifetime by the age of the time that was heard last.
LATE_SECONDS_MAX = 1.0
ROUNDING_SECONDS = 0.005


class Clocks:
    """Does for the clocks what the connections between nodes do, and watches keys expire."""

    def __init__(self, world, seed: int) -> None:
        self._world = world
        self._chance = random.Random(seed)
        # By driver: when it last got a reading, by the driver that sent it.
        self._read_at = {}
        # The drivers that have heard the time of a leader, themselves or from a voter.
        self._informed = set()
        # When a leader began without that. Only then may the time step.
        self._began_anew_at = 0.0
        self.checked_lifetimes = 0
        # How `watch_lifetimes` gets the results of a command, or None.
        self.ask = self._ask_leader

    def draw_offset_ms(self) -> int:
        return self._chance.randint(-OFFSET_MS_MAX, OFFSET_MS_MAX)

    def step(self, node) -> None:
        """Set the wall clock of a node; one that is wrong by a year stays so."""
        if abs(node.clock_offset_ms) <= OFFSET_MS_MAX:
            node.clock_offset_ms = self._world.offsets[node.name] = self.draw_offset_ms()

    def deliver(self, driver, message) -> None:
        """Pass a message to a driver, behind a reading if the last one is a second old."""
        now = asyncio.get_running_loop().time()
        source = self._world.nodes[message.sender]
        sender, read_at = source.driver, self._read_at.setdefault(driver, {})
        if sender is not None and now - read_at.get(sender, -1) >= 1:
            read_at[sender] = now
            driver.clock.observe(source.name, sender.clock.own_ms())
            if sender.clock.heard is not None:
                driver.clock.hear(*sender.clock.heard)
        if isinstance(message, (Append, Heartbeat, InstallSnapshot)) or (
            isinstance(message, VoteReply) and message.granted and sender in self._informed
        ):
            self._informed.add(driver)
        driver.receive(message)
        if driver not in self._informed and not driver.is_following.is_set():
            self._informed.add(driver)
            self._began_anew_at = now

    async def watch_lifetimes(self, number: int) -> None:
        """Set one key with a lifetime after the other, and ask the leader until it is gone."""
        loop, count = asyncio.get_running_loop(), 0
        while not self._world.is_over:
            count += 1
            key, seconds = b"lock:%d:%d" % (number, count), self._chance.randint(2, 8)
            await asyncio.sleep(0.05)
            sent_at = loop.time()
            if await self.ask(log.Set(key, key, log.SetOptions(ttl_ms=1000 * seconds))) is None:
                continue
            earliest = sent_at + seconds / (1 + SLEW) - ROUNDING_SECONDS
            latest = loop.time() + seconds / (1 - SLEW) + LATE_SECONDS_MAX
            while not self._world.is_over:
                await asyncio.sleep(0.05)
                asked_at = loop.time()
                exists = await self.ask(log.Exists(key))
                if self._began_anew_at >= sent_at:
                    break
                if exists == [False]:
                    assert loop.time() >= earliest, "a key has expired early"
                    self.checked_lifetimes += 1
                    break
                assert exists is None or asked_at <= latest, "a key has outlived its lifetime"

    async def _ask_leader(self, command):
        """Return the results of a leader, None if none answers."""
        nodes = self._world.nodes.values()
        leaders = [node for node in nodes if node.driver and node.driver.status.is_active_leader]
        if not leaders:
            return None
        try:
            outcome = await asyncio.wait_for(self._chance.choice(leaders).ask(command), 2)
        except TimeoutError:
            return None
        return None if isinstance(outcome, ErrorReply) else outcome
