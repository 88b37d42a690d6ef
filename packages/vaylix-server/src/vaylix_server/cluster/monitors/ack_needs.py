"""Finds out which voters an ack mode needs.

An ack mode is a function, perhaps of a plugin. To learn whether it needs some voters, it is asked
about the committed entries as if those voters had none of them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_server.interfaces import Progress

if TYPE_CHECKING:
    from collections.abc import Collection

    from vaylix_server.interfaces import AckMode


def acknowledged_index(mode: AckMode, progress: Progress) -> int:
    """Return the last entry that the mode acknowledges; 0 if it raises an exception."""
    try:
        return min(progress.commit, mode.acknowledged(progress))
    except Exception:  # noqa: BLE001 - a plugin may rely on a voter that this call leaves out.
        return 0


def is_satisfied(
    mode: AckMode, leader: str, voters: Collection[str], commit: int, without: Collection[str] = ()
) -> bool:
    """Return whether the mode acknowledges the entries that all voters have, except `without`."""
    match = {name: 0 if name in without else commit for name in (leader, *voters)}
    return acknowledged_index(mode, Progress(own_id=leader, match=match, commit=commit)) == commit


def needs(
    mode: AckMode, leader: str, voters: Collection[str], commit: int, missing: Collection[str]
) -> bool:
    """Return whether the mode is satisfied by all voters, and not without the missing ones."""
    return not is_satisfied(mode, leader, voters, commit, missing) and is_satisfied(
        mode, leader, voters, commit
    )
