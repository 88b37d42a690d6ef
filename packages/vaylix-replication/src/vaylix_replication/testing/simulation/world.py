"""The shared parts of a simulation: time, links, history and checks."""

from __future__ import annotations

import random
from collections import Counter
from typing import TYPE_CHECKING

from vaylix_replication.testing.simulation.checks import Checks
from vaylix_replication.testing.simulation.history import History
from vaylix_replication.testing.simulation.network import Network
from vaylix_replication.testing.simulation.schedule import Schedule

if TYPE_CHECKING:
    from vaylix_replication.testing.simulation.events import EventKind
    from vaylix_replication.testing.simulation.options import SimulationOptions, SlowLinks


class World:
    """The environment of processes and clients."""

    def __init__(self, options: SimulationOptions, slow_links: SlowLinks | None = None) -> None:
        self.options = options
        self.slow_links = slow_links
        self.schedule = Schedule()
        self.checks = Checks()
        self.history = History()
        self.events: Counter[EventKind] = Counter()
        self.network = Network(
            options, self.source("network"), self.schedule, self.events, slow_links
        )
        # All nodes that take part or may join: voters first, then spares.
        self.node_ids = [chr(ord("a") + n) for n in range(options.voters + options.spares)]
        self.faulty = True
        # Draws how long crashed nodes stay down.
        self.outages = self.source("cluster")

    def source(self, part: str) -> random.Random:
        """Return the random source of one part, which does not depend on the draws of others."""
        return random.Random(f"{self.options.seed} {part}")  # noqa: S311 - seeded
