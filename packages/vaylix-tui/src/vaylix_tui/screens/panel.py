"""A screen that a plugin provides, and the context that it is given."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from vaylix_protocol import Command, Reply
    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.screens.base import ConsoleScreen, ScreenContext


class PanelContext:
    """A panel's access to the console. It has no connection, so confirmation cannot be skipped."""

    def __init__(self, console: ScreenContext) -> None:
        self._console = console

    @property
    def cluster(self) -> ClusterFacts:
        """The latest state of the cluster."""
        return self._console.fleet.cluster

    def say(self, text: str) -> None:
        """Show a message in the status line."""
        self._console.say(text)

    def work(self, coroutine: Coroutine[None, None, None]) -> None:
        """Run a coroutine in the background. An exception is reported and ends nothing else."""
        self._console.work(coroutine)

    async def run(self, command: Command, title: str, lines: Sequence[str] = ()) -> Reply | None:
        """Run a command on the node that the console would choose, after any confirmation.

        `title` and `lines` describe it in the dialog. Call it in `work`, as it waits for the user.
        Return `None` if it was cancelled or failed; a failure has been reported to the user.
        """
        node = self._console.node_for(command)
        if node is None:
            return None
        return await self._console.operations.carry_out(node, command, title, lines)


@dataclass(frozen=True, kw_only=True)
class Panel:
    """A screen that a digit key opens, for users who have `permission`."""

    name: str
    screen: Callable[[PanelContext], ConsoleScreen]
    permission: str | None = None
