"""Links between nodes. A link is one direction; partitions are sets of links that are cut."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from vaylix_replication import decode_message, encode_message
from vaylix_replication.errors import MalformedMessageError
from vaylix_replication.messages import Append, InstallSnapshot
from vaylix_replication.testing.simulation.events import EventKind
from vaylix_replication.testing.simulation.schedule import MILLISECOND

if TYPE_CHECKING:
    import random
    from collections.abc import Callable

    from vaylix_replication import Message
    from vaylix_replication.testing.simulation.options import SimulationOptions, SlowLinks
    from vaylix_replication.testing.simulation.schedule import Schedule


_STRAGGLER_MS = 300


class Network:
    """Delivers messages late, twice, out of order, or never."""

    def __init__(
        self,
        options: SimulationOptions,
        source: random.Random,
        schedule: Schedule,
        events: Counter[EventKind],
        slow_links: SlowLinks | None = None,
    ) -> None:
        self._source = source
        self._random = source.random
        self._events = events
        self._schedule = schedule
        self._receivers: dict[str, Callable[[Message], None]] = {}
        self._wire = options.wire
        self._loss = options.loss
        self._duplication = options.duplication
        self._straggling = options.straggling
        self._corruption = options.corruption
        self._delay_us_max = options.delay_ms_max * MILLISECOND
        self.cut_links: set[tuple[str, str]] = set()
        self._healed = False
        self._slow_links = slow_links
        # For each slow link: when its buffer will be empty, and how much it has accepted.
        self._idle_at: Counter[tuple[str, str]] = Counter()
        self.sent_bytes: Counter[tuple[str, str]] = Counter()

    def join(self, node_id: str, receive: Callable[[Message], None]) -> None:
        """Connect a node. Messages to unknown nodes are lost."""
        self._receivers[node_id] = receive

    def send(self, sender: str, recipient: str, message: Message) -> None:
        """Put a message on its link."""
        if (sender, recipient) in self.cut_links:
            return
        if self._loss and self._random() < self._loss:
            self._events[EventKind.LOSS] += 1
            return
        if self._corruption and self._random() < self._corruption:
            self._corrupt(message)
            return
        if self._wire:
            message = decode_message(encode_message(message))
        self._transmit(sender, recipient, message)
        if self._duplication and self._random() < self._duplication:
            self._events[EventKind.DUPLICATION] += 1
            self._transmit(sender, recipient, message)

    def _transmit(self, sender: str, recipient: str, message: Message) -> None:
        slow = self._slow_links
        if self._straggling and self._random() < self._straggling:
            self._events[EventKind.STRAGGLING] += 1
            delay_us = int(self._random() * _STRAGGLER_MS * MILLISECOND)
        elif slow is not None and (sender in slow.node_ids or recipient in slow.node_ids):
            delay_us = self._enqueue(slow, (sender, recipient), message)
        else:
            delay_us = int(self._random() * self._delay_us_max) + 20
        self._schedule.after(delay_us, self._arrive, sender, recipient, message)

    def _enqueue(self, slow: SlowLinks, link: tuple[str, str], message: Message) -> int:
        """Put a message into the buffer of a slow link; return the time until it arrives."""
        size_bytes, now = len(encode_message(message)), self._schedule.now
        self.sent_bytes[link] += size_bytes
        delay_us = size_bytes * 1000 * MILLISECOND // slow.bytes_per_second
        self._idle_at[link] = max(self._idle_at[link], now) + delay_us
        if slow.is_shared or isinstance(message, Append | InstallSnapshot):
            delay_us = self._idle_at[link] - now
        return delay_us + slow.delay_ms * MILLISECOND

    def _corrupt(self, message: Message) -> None:
        """Damage the bytes of a message. The decoder has to refuse them or return a message.

        It does not arrive in either case. Raft assumes that members do not lie, so the transport
        has to protect the messages.
        """
        data = bytearray(encode_message(message))
        shape = self._source.randrange(3)
        if shape == 0:
            del data[self._source.randrange(len(data)) :]
        elif shape == 1:
            data += self._source.randbytes(self._source.randint(1, 8))
        else:
            for _ in range(self._source.randint(1, 3)):
                data[self._source.randrange(len(data))] ^= 1 << self._source.randrange(8)
        try:
            decode_message(bytes(data))
        except MalformedMessageError:
            self._events[EventKind.CORRUPTION] += 1

    def _arrive(self, sender: str, recipient: str, message: Message) -> None:
        """Deliver a message, unless its link was cut meanwhile."""
        receive = self._receivers.get(recipient)
        if receive is not None and (sender, recipient) not in self.cut_links:
            receive(message)

    def cut(self, links: set[tuple[str, str]]) -> None:
        """Cut links, until they are taken out of `cut_links` again."""
        assert not self._healed, "healing is final"
        self.cut_links |= links

    def heal(self) -> None:
        """Restore all links and make them reliable. Messages in flight still arrive."""
        self._healed = True
        self.cut_links.clear()
        self._loss = self._duplication = self._straggling = 0.0
        self._corruption = 0.0
