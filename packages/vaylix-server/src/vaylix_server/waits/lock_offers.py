"""The queues of the locks, at the leader: which waiter may take a free lock.

1. A waiter has a *ticket*, and a place in the order of its arrival. It is *present* while its node
   reports it; see `lock_waiters`. An absent waiter keeps its place for a while, and delays nobody.
2. When the lock is free, the first present waiter is called, and has an *offer*. A waiter that
   has let its offer pass gets twice the time at the next, so a distant one is served, too.
3. An acquire with a ticket fails unless it has the offer, or nobody waits. It then takes a place.
4. An *outsider* cannot queue: its acquire has no ticket, or its node has never reported it. Its
   acquire fails during an offer. Outsiders get an *open* offer now and then, in which nobody is
   called. The leader cannot know of all: the HTTP port sends nothing while the lock is held.
   One with a ticket is known by its second acquire, and gets an open offer once in each round.
5. The offer begins when the release arrives, which waits a moment for the acquire. So both share
   one commit, and commits are most of the cost of a lock.
6. A value that is no lock is reported to all waiters, since no release will follow.
7. Nothing is stored, and the guard of an acquire alone decides who holds a lock.

A negative ticket stands for a connection whose acquires have none. Outsiders share its offer.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from vaylix_protocol import Selector, Tag
from vaylix_protocol.consul_keys import CLIENT_LOCK_OWNER, LOCK, META, is_leftover, ticket_of
from vaylix_server.write.acquires import atomics_of, make_fail
from vaylix_storage.commands import Atomic, Del, RevisionGuard, Set

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.state.machine import StateMachine
    from vaylix_server.waits.watches import Watch, Watches
    from vaylix_server.write.reservations import Reservations
    from vaylix_server.write.run import Run


# Not Final: tests change these. The shortest offer suffices for a waiter in another region.
OFFER_SECONDS = 0.25
OFFER_SECONDS_MAX = 1.0
RELEASE_WAIT_SECONDS = 0.002
# An open offer follows after so many offers and so much time, so it takes at most 5 % of the time.
OPEN_AFTER_OFFERS = 16
OPEN_AFTER_SECONDS = 5.0
# How long a report is valid, and how much longer the place is kept.
PRESENT_SECONDS = 2.5
KEPT_SECONDS = 10.0
# Of all queues together.
PLACES_MAX = 65_536
_ABSENT: Final = Tag(0, 0)


class _Place:
    def __init__(self, ticket: int, now: float) -> None:
        self.ticket = ticket
        # The node that has last reported it.
        self.node: str | None = None
        self.present_until = now
        self.offer_seconds = OFFER_SECONDS


class _Queue:
    def __init__(self, key: bytes, watches: list[Watch], now: float) -> None:
        self.key = key
        self.watches = watches
        self.places: dict[int, _Place] = {}
        # The present offer: its end, its waiter unless it is open, and whether its acquire came.
        self.timer: asyncio.Handle | None = None
        self.called: _Place | None = None
        self.is_used = False
        # The revision whose release has begun the offer, until that is applied; 0 for none.
        self.released = 0
        self.held_release: Run | None = None
        # Since the last open offer.
        self.offer_count = 0
        self.opened_at = now
        # The last ticket that has tried again without a report.
        self.outsider: int | None = None

    def is_open_due(self, now: float) -> bool:
        if self.outsider in self.places and self.offer_count >= len(self.places):
            return True
        return self.offer_count >= OPEN_AFTER_OFFERS and now >= self.opened_at + OPEN_AFTER_SECONDS

    def first(self, now: float) -> _Place | None:
        return next((place for place in self.places.values() if place.present_until > now), None)


class LockOffers:
    """`call` tells a node which waiter has the offer. For the loop's thread only."""

    def __init__(
        self,
        machine: StateMachine,
        watches: Watches,
        reservations: Reservations,
        now_ms: Callable[[], int],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._machine = machine
        self._watches = watches
        self._reservations = reservations
        self._now_ms = now_ms
        self.call: Callable[[str, bytes, int], None]
        self._queues: dict[bytes, _Queue] = {}
        self._place_count = 0

    def join(self, node: str, key: bytes, ticket: int) -> None:
        """Note that a waiter is present at a node."""
        queue, now = self._queues.get(key), self._loop.time()
        if queue is None and self._place_count < PLACES_MAX:
            watches = [self._watches.add(Selector(k, _ABSENT), key) for k in (key, key + LOCK)]
            queue = self._queues[key] = _Queue(key, watches, now)
            self._reservations.set_screen(self._screen)
        if queue is None or (place := self._place_of(queue, ticket, now)) is None:
            # Without room it has no order, and each report lets it try.
            if not self._is_held(key):
                self.call(node, key, ticket)
            return
        place.node, place.present_until = node, now + PRESENT_SECONDS
        if place is queue.called:
            # The call may have come between two of its WAITs, or its acquire has failed.
            self.call(node, key, ticket)
        self._begin_offer(queue)

    def leave(self, node: str, key: bytes, ticket: int) -> None:
        """Note that a waiter is absent, unless another node has reported it since."""
        place = self._queues[key].places.get(ticket) if key in self._queues else None
        if place is not None and place.node == node:
            place.present_until = self._loop.time()

    def on_change(self, key: bytes) -> None:
        """Follow a write or an expiry of a lock. It may have been taken and released again."""
        queue, is_held = self._queues[key], self._is_held(key)
        called, released = queue.called, queue.released
        if released and released == self._revision_of(key):
            # A renewal was on its way before the release.
            return
        queue.released = 0
        if is_held or (queue.is_used and not released):
            self._end_offer(queue)
            if called is not None and (called.ticket < 0 or not is_held):
                self._forget(queue, called.ticket)
            self._forget(queue, ticket_of(self._value_of(key)))
        self._begin_offer(queue)

    def prune(self) -> None:
        """Forget the waiters that have been absent for long, and the queues without any."""
        oldest = self._loop.time() - KEPT_SECONDS
        for queue in list(self._queues.values()):
            for place in [each for each in queue.places.values() if each.present_until < oldest]:
                self._forget(queue, place.ticket)
            if not queue.places and queue.timer is None:
                del self._queues[queue.key]
                for watch in queue.watches:
                    self._watches.remove(watch, queue.key)
        if not self._queues:
            self._reservations.set_screen(None)

    def _screen(self, run: Run) -> bool:
        """Apply the rules 3 to 5 to a run; return whether it has the acquire of an offer."""
        has_offer = False
        for atomic in atomics_of(run):
            for part in atomic.commands:
                if isinstance(part, Set) and part.key in self._queues and _locks(part, atomic):
                    queue, ticket = self._queues[part.key], ticket_of(part.value)
                    has_offer |= self._on_acquire(queue, ticket, run, atomic)
                elif isinstance(part, Del) and part.keys and part.keys[0] in self._queues:
                    self._on_release(self._queues[part.keys[0]], run, atomic)
        return has_offer

    def _on_acquire(self, queue: _Queue, ticket: int, run: Run, acquire: Atomic) -> bool:
        key, called, now = queue.key, queue.called, self._loop.time()
        if called is not None and (called.ticket == ticket or called.ticket < 0 == ticket):
            self._let_release_pass(queue)
            if not queue.is_used:
                # The commit may take longer than an offer.
                queue.is_used = True
                self._set_timer(queue, OFFER_SECONDS_MAX)
            return True
        if not ticket or (ticket in queue.places and queue.places[ticket].node is None):
            queue.outsider = ticket or queue.outsider
            if called is not None:
                make_fail(run, acquire, key)
        # The holder may change the value of its lock.
        elif ticket != ticket_of(self._value_of(key)) and self._place_of(queue, ticket, now):
            queue.places[ticket].present_until = now
            if queue.timer is not None or queue.first(now) is not None:
                make_fail(run, acquire, key)
        return False

    def _on_release(self, queue: _Queue, run: Run, release: Atomic) -> None:
        key, revision = queue.key, self._revision_of(queue.key)
        is_valid = revision != 0 and RevisionGuard(key, revision) in release.guards
        # Outsiders learn of a release only after its commit, so their offer begins then.
        if is_valid and queue.timer is None and not queue.is_open_due(self._loop.time()):
            self._call_first(queue)
            if queue.called is not None:
                queue.released, queue.held_release = revision, run
                self._reservations.hold_back(key)
                self._loop.call_later(RELEASE_WAIT_SECONDS, self._let_release_pass, queue)

    def _let_release_pass(self, queue: _Queue) -> None:
        if (run := queue.held_release) is not None:
            queue.held_release = None
            self._reservations.let_pass({queue.key})
            # Its owner may have another held run, and then the acquire would overtake it.
            self._reservations.submit_held(run)

    def _begin_offer(self, queue: _Queue) -> None:
        key = queue.key
        if queue.timer is not None or self._is_held(key):
            return
        if self._is_free(key):
            self._call_first(queue)
            return
        for place in list(queue.places.values()):
            self._forget(queue, place.ticket)
            if place.node is not None:
                self.call(place.node, key, place.ticket)

    def _call_first(self, queue: _Queue) -> None:
        now = self._loop.time()
        if (first := queue.first(now)) is None:
            return
        if queue.is_open_due(now):
            queue.offer_count, queue.opened_at, queue.outsider = 0, now, None
            self._set_timer(queue, OFFER_SECONDS)
        else:
            assert first.node is not None
            queue.called, queue.offer_count = first, queue.offer_count + 1
            self._set_timer(queue, first.offer_seconds)
            self.call(first.node, queue.key, first.ticket)

    def _set_timer(self, queue: _Queue, seconds: float) -> None:
        if queue.timer is not None:
            queue.timer.cancel()
        queue.timer = self._loop.call_later(seconds, self._expire_offer, queue)

    def _expire_offer(self, queue: _Queue) -> None:
        if (late := queue.called) is not None:
            late.offer_seconds = min(2 * late.offer_seconds, OFFER_SECONDS_MAX)
        self._end_offer(queue)
        self._begin_offer(queue)

    def _end_offer(self, queue: _Queue) -> None:
        if queue.timer is not None:
            queue.timer.cancel()
        if queue.called is not None:
            queue.called.present_until = self._loop.time()
        queue.timer, queue.called, queue.is_used, queue.released = None, None, False, 0
        self._let_release_pass(queue)

    def _place_of(self, queue: _Queue, ticket: int, now: float) -> _Place | None:
        if ticket not in queue.places and self._place_count < PLACES_MAX:
            queue.places[ticket] = _Place(ticket, now)
            self._place_count += 1
        return queue.places.get(ticket)

    def _forget(self, queue: _Queue, ticket: int) -> None:
        if queue.places.pop(ticket, None) is not None:
            self._place_count -= 1

    def _is_held(self, key: bytes) -> bool:
        """Also without an expiry, as for the client, which would otherwise try in a loop."""
        value = self._value_of(key)
        if value is None:
            return False
        return CLIENT_LOCK_OWNER.match(value) is not None or self._value_of(key + LOCK) is not None

    def _is_free(self, key: bytes) -> bool:
        find, now_ms = self._machine.keyspace.table.find, self._now_ms()
        entry, meta = find(key, now_ms), find(key + META, now_ms)
        if entry is None or meta is None:
            return entry is None
        return is_leftover(entry.value, entry.revision, meta.value, meta.revision)

    def _revision_of(self, key: bytes) -> int:
        entry = self._machine.keyspace.table.find(key, self._now_ms())
        return 0 if entry is None else entry.revision

    def _value_of(self, key: bytes) -> bytes | None:
        entry = self._machine.keyspace.table.find(key, self._now_ms())
        return None if entry is None else entry.value


def _locks(write: Set, atomic: Atomic) -> bool:
    """Return whether a write takes its key as a lock, for a client or an HTTP session."""
    return CLIENT_LOCK_OWNER.match(write.value) is not None or any(
        isinstance(part, Set) and part.key == write.key + LOCK for part in atomic.commands
    )
