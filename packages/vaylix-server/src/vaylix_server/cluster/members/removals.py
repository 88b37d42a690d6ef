"""Tells a repeated CLUSTER REMOVE, which succeeds, from one with a mistyped name.

The log does not keep the names of former members, so a node knows only those since its start.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorCode, ErrorReply

if TYPE_CHECKING:
    from vaylix_node.internal.raft.status import DriverStatus


_FORMER_NAMES_MAX: Final = 64


class MemberNames:
    """The names of the present members, and of the latest former ones."""

    def __init__(self, driver: DriverStatus) -> None:
        self._driver = driver
        # Addresses by name.
        self._present: dict[str, str] = {}
        self._former: deque[str] = deque(maxlen=_FORMER_NAMES_MAX)

    def note_members(self) -> None:
        """Follow the members of the log."""
        if (status := self._driver.raft) is not None:
            present = {member.node_id: member.address for member in status.configuration.members}
            self._former += self._present.keys() - present
            self._present = present

    def refuse_unknown(self, name: str) -> ErrorReply | None:
        """Return the refusal of a name that this node has never seen among the members."""
        if name in self._present or name in self._former:
            return None
        listed = ", ".join(f"{member} ({address})" for member, address in self._present.items())
        why = f"nothing was removed: no member has the ID {name}; name one of {listed}"
        return ErrorCode.NO_EFFECT.reply(why)
