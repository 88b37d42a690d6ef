"""Tells a new node that a cluster knows it with another directory, so that it waits in vain.

The members go on dialing the node, and refuse it. A refusal proves nothing, so this is only
reported, and ends when the refusals do. `identity` fences a node that would bootstrap alone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_node.internal.network.wire import other_directory_reason

if TYPE_CHECKING:
    from vaylix_node.internal.options import Options


# Several times the longest pause between two dials.
_QUIET_TICKS_MAX: Final = 5


class EmptiedWatch:
    """Knows whether members refuse this node for its directory. Used on the loop's thread only."""

    def __init__(self, node_id: str, options: Options) -> None:
        self._node_id, terms = node_id, options.terms
        # A removal would fence the replica, which may have rejoined by then.
        replica = "a read replica rejoins by itself; for a voter, " if options.upstream else ""
        self._text = (
            f"the cluster knows {node_id} as a member with another data directory; {replica}"
            f"at the leader, run {terms.remove_node.format(node=node_id)}, then "
            f"{terms.join_address.format(node=node_id)}; {terms.without_majority}"
        )
        self._ticks_left = 0

    @property
    def explanation(self) -> str | None:
        """Cause and remedy, while the problem lasts."""
        return self._text if self._ticks_left else None

    def on_refusal(self, reason: str) -> None:
        """Note why a member has refused this node, which is new."""
        if reason == other_directory_reason(self._node_id):
            self._ticks_left = _QUIET_TICKS_MAX

    def tick(self) -> None:
        """End the problem after some seconds without a refusal; to be called once a second."""
        self._ticks_left = max(0, self._ticks_left - 1)

    def end(self) -> None:
        """End the problem."""
        self._ticks_left = 0
