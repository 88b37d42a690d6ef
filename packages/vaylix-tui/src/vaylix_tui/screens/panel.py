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
    """What a panel, the screen of a plugin, may use of the console.

    It exposes no connection. Commands go through `run`, which asks the user to confirm them where
    the console itself would.
    """

    def __init__(self, console: ScreenContext) -> None:
        self._console = console

    @property
    def cluster(self) -> ClusterFacts:
        """The state of the cluster, as the console has last polled it from the nodes."""
        return self._console.fleet.cluster

    def say(self, text: str) -> None:
        """Show a message in the status line."""
        self._console.say(text)

    def work(self, coroutine: Coroutine[None, None, None]) -> None:
        """Run a coroutine in the background. If it raises, the console reports that and goes on."""
        self._console.work(coroutine)

    async def run(self, command: Command, title: str, lines: Sequence[str] = ()) -> Reply | None:
        """Run a command, after a confirmation dialog if it needs one, and return its reply.

        A command about one node goes to the node that the user has selected in the console. Other
        reads go to a node that answers, and other changes to the leader.

        `title` and `lines` describe the command in the dialog. This method waits for the user, so
        call it in a coroutine given to `work`. Return `None` if the command was cancelled or
        failed; a failure has been reported to the user.
        """
        node = self._console.node_for(command)
        if node is None:
            return None
        return await self._console.operations.carry_out(node, command, title, lines)


@dataclass(frozen=True, kw_only=True)
class Panel:
    """A plugin's screen, which the user opens with a digit key.

    The console calls `screen` to create it. `permission` is the server permission that a user needs
    to open it; with `None`, every user may.
    """

    name: str
    screen: Callable[[PanelContext], ConsoleScreen]
    permission: str | None = None
