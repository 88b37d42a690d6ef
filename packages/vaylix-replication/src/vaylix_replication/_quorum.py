"""Arithmetic of majorities."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence


def majority_size(voter_count: int) -> int:
    """Return how many of `voter_count` voters make a majority: floor(n / 2) + 1."""
    return voter_count // 2 + 1


def majority_reached(values: Sequence[int]) -> int:
    """Return the largest number that a majority of the voters has reached.

    `values` holds one number for each voter. Without voters the result is 0. Two majorities of one
    group share a voter, and so do majorities of two groups that differ by one voter; that is why
    the membership changes one voter at a time (dissertation 4.1).
    """
    if not values:
        return 0
    return sorted(values)[(len(values) - 1) // 2]
