"""The ack modes of `vaylix_replication`: `local`, `majority` (also called `replica`) and `all`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_replication import AckProgress, find_ack_mode
from vaylix_server.hookspecs import hookimpl
from vaylix_server.interfaces import AckMode, BuiltinAckMode, Progress

if TYPE_CHECKING:
    from collections.abc import Callable


@hookimpl
def vaylix_ack_modes() -> list[AckMode]:
    """Register the mode that no plugin can replace."""
    return [BuiltinAckMode(name="local", acknowledged=_policy("local"))]


def replaceable_ack_modes() -> dict[str, AckMode]:
    """Return the modes that a plugin replaces by one of the same name.

    Plugins could use these names before the server had them, and must go on working.
    """
    names = ("all", "majority", "replica")
    return {name: BuiltinAckMode(name=name, acknowledged=_policy(name)) for name in names}


def _policy(name: str) -> Callable[[Progress], int]:
    acknowledged = find_ack_mode(name).acknowledged

    def policy(progress: Progress) -> int:
        if len(progress.match) == 1:
            # All modes agree on a single node.
            return progress.commit
        return acknowledged(
            AckProgress(
                own_id=progress.own_id,
                voters=tuple(progress.match),
                match=progress.match,
                commit=progress.commit,
            )
        )

    return policy
