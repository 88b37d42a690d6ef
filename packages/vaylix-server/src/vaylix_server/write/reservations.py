"""Lets a guarded ATOMIC succeed on keys that other clients write all the time.

An attempt reads, computes and commits. Under a steady stream of writes one of them always comes in
between, so repeating it is not enough. A repeated attempt therefore carries a `reservation_id`:

1. From that attempt on, writes to its guarded keys are held back. If it conflicts, the items that
   it returns stay current.
2. The next run with the same id goes first, and the held runs follow in their order.
3. A reservation also ends when its attempt does not conflict, and `HOLD_SECONDS` after a conflict.

The release of a lock is held back for a moment, too; see `waits.lock_offers`.

The runs of one owner stay in order, so later runs of an owner with a held run are held, too.
Correctness never depends on a reservation, since the guards are checked all the same. So all
reservations may end at any time.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from vaylix_protocol import ErrorReply
from vaylix_server.write.run import unbounded
from vaylix_storage import AtomicResult
from vaylix_storage.commands import Atomic
from vaylix_storage.operations import is_write, keys_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_server.state.outcomes import Outcome
    from vaylix_server.write.run import Run, RunOwner


# Not Final: tests change these. Beyond either maximum all reservations end.
HOLD_SECONDS = 0.1
HELD_RUNS_MAX = 16_384
HELD_BYTES_MAX = 8 * 1024 * 1024


class _Reservation:
    """Stands in for the owner of the attempt that reserves, to learn its outcome."""

    def __init__(self, run: Run, end: Callable[[_Reservation], None]) -> None:
        command = unbounded(run.commands[0])
        self.keys = {guard.key for guard in command.guards} if type(command) is Atomic else set()
        self.id = run.reservation_id
        self._owner = run.owner
        self._end = end

    def settle(self, run: Run, results: Sequence[Outcome]) -> None:
        result = results[0]
        if isinstance(result, ErrorReply) or (type(result) is AtomicResult and result.succeeded):
            self._end(self)
        else:
            asyncio.get_running_loop().call_later(HOLD_SECONDS, self._end, self)
        self._owner.settle(run, results)

    def fail(self, run: Run, reply: ErrorReply) -> None:
        self._end(self)
        self._owner.fail(run, reply)

    def flush(self) -> None:
        self._owner.flush()


class Reservations:
    """Stands in front of a path, which `submit` enters. All methods run on the loop's thread."""

    def __init__(self, submit: Callable[[Run], None]) -> None:
        self._submit = submit
        # While this is false, a run without a `reservation_id` need not be shown to `concerns`.
        self.is_active = False
        self._screen: Callable[[Run], bool] | None = None
        self._by_id: dict[int, _Reservation] = {}
        self._keys: set[bytes] = set()
        self._held: list[Run] = []
        self._held_owners: set[RunOwner] = set()
        self._held_bytes = 0

    def set_screen(self, screen: Callable[[Run], bool] | None) -> None:
        """Let `screen` see each new run. It returns whether that run goes before the held ones."""
        self._screen = screen
        self.is_active = bool(self._by_id) or screen is not None

    def concerns(self, run: Run) -> bool:
        """Return whether a new run must be offered."""
        if self._screen is not None and self._screen(run):
            if any(_is_one_connection(run, held) for held in self._held):
                self.end_all()
            return False
        return bool(run.reservation_id or self._by_id or self._keys)

    def hold_back(self, key: bytes) -> None:
        """Hold the writes to a key until `let_pass`; only while there is a screen."""
        self._keys.add(key)

    def let_pass(self, keys: set[bytes]) -> None:
        """End the hold on these keys."""
        self._keys -= keys
        self.is_active = bool(self._by_id) or self._screen is not None
        for run in self._pop_held():
            self.offer(run)

    def submit_held(self, run: Run) -> None:
        """Submit a run if it is held, after the earlier runs of its owner."""
        if run in self._held:
            last, owner = self._held.index(run), run.owner
            for position, each in enumerate(self._pop_held()):
                (self._submit if position <= last and each.owner is owner else self.offer)(each)

    def offer(self, run: Run) -> None:
        """Submit a run now or later. It needs the `access_revision` under which it was admitted."""
        own = self._by_id.get(run.reservation_id)
        if own is not None:
            self._submit(run)
            self._end(own)
        elif run.change is not None:
            # No write may fall behind a change of the rights that have admitted it.
            self.end_all()
            self._submit(run)
        elif run.owner in self._held_owners or self._writes_reserved_key(run):
            self._hold(run)
        else:
            if run.reservation_id:
                run.owner = self._by_id[run.reservation_id] = own = _Reservation(run, self._end)
                self._keys |= own.keys
                self.is_active = True
            self._submit(run)

    def end_all(self) -> None:
        """Submit all runs that are held."""
        self._by_id.clear()
        self._keys.clear()
        self.is_active = self._screen is not None
        for run in self._pop_held():
            self._submit(run)

    def _writes_reserved_key(self, run: Run) -> bool:
        if not self._keys or not run.logged_count:
            return False
        commands = run.logged if run.span is None else run.span.commands()
        return any(not self._keys.isdisjoint(keys_of(each)) and is_write(each) for each in commands)

    def _hold(self, run: Run) -> None:
        self._held.append(run)
        self._held_owners.add(run.owner)
        self._held_bytes += run.payload_bytes
        if len(self._held) > HELD_RUNS_MAX or self._held_bytes > HELD_BYTES_MAX:
            self.end_all()

    def _end(self, reservation: _Reservation) -> None:
        if self._by_id.get(reservation.id) is not reservation:
            return
        del self._by_id[reservation.id]
        self.let_pass(reservation.keys)

    def _pop_held(self) -> list[Run]:
        held, self._held, self._held_bytes = self._held, [], 0
        self._held_owners.clear()
        return held


def _is_one_connection(run: Run, other: Run) -> bool:
    # A follower is the owner for all its connections, which only their origins tell apart.
    names = {None if each.origin is None else each.origin.name for each in (run, other)}
    return run.owner is other.owner and len(names) == 1
