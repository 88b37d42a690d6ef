"""How many more voters may fail, whichever they are, without stopping writes.

If the leader survives, it needs a majority and the voters that its ack mode asks for.

If the leader fails, a majority of the others must store votes in time, and all reach each other.
It is not enough that one of them reaches the rest: they refuse to vote for it if their logs are
longer. One of that majority must be able to take writes; the winner hands over to such a voter.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import combinations, islice
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence


# The sets of voters of one size that are tried: all, with up to 9 voters.
_COMBINATIONS_MAX: Final = 128


@dataclass(frozen=True, slots=True, kw_only=True)
class Voters:
    """The voters as their leader knows them."""

    leader: str
    names: Sequence[str]
    absent: Collection[str]
    # Those that would take no writes if they were elected.
    unfit: Collection[str]
    # Those whose disks are too slow to store a vote within an election.
    slow: Collection[str]
    # The pairs of them that do not reach each other.
    cut_links: Collection[frozenset[str]]
    # Returns whether the ack mode, on a leader of this name, needs these voters.
    are_needed: Callable[[str, Collection[str]], bool]

    def failure_tolerance(self) -> int:
        """Return how many more may fail; -1 if writes need the absent ones."""
        present = [name for name in self.names if name not in self.absent]
        spare = len(present) - self._quorum
        for count in range(spare + 1):
            for failed in _sets_of(present, count):
                if not self._take_writes([name for name in present if name not in failed]):
                    return count - 1
        return max(-1, spare)

    @property
    def _quorum(self) -> int:
        return len(self.names) // 2 + 1

    def _take_writes(self, left: list[str]) -> bool:
        gone = [name for name in self.names if name not in left]
        if self.leader not in gone:
            return not self.are_needed(self.leader, gone)
        electors = [name for name in left if name not in self.slow]
        can_elect = any(map(self._can_elect, _sets_of(electors, self._quorum)))
        return can_elect and not any(self.are_needed(successor, gone) for successor in left)

    def _can_elect(self, majority: tuple[str, ...]) -> bool:
        is_connected = not any(link.issubset(majority) for link in self.cut_links)
        return is_connected and any(name not in self.unfit for name in majority)


def _sets_of(names: list[str], size: int) -> Iterable[tuple[str, ...]]:
    return islice(combinations(names, size), _COMBINATIONS_MAX)
