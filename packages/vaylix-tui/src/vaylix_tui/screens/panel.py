"""A screen that a plugin provides, and the context that it is given."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from vaylix_protocol import Command, Reply
    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.screens.base import ConsoleScreen, ScreenContext

__all__ = ["Panel", "PanelContext"]


class PanelContext:
    """What a panel works with. It has no connection of its own, so consent cannot be skipped."""

    def __init__(self, console: ScreenContext) -> None:
        self._console = console

    @property
    def cluster(self) -> ClusterFacts:
        """The facts of the moment."""
        return self._console.fleet.cluster

    def say(self, text: str) -> None:
        """Show a message above the keys."""
        self._console.say(text)

    def work(self, coroutine: Coroutine[None, None, None]) -> None:
        """Do something beside the screens. An error in it is shown, and ends nothing else."""
        self._console.work(coroutine)

    async def run(self, command: Command, title: str, lines: Sequence[str] = ()) -> Reply | None:
        """Run a command where the console would, after the consent that it needs.

        `title` and `lines` say what it does. Call it in a worker, as it waits for the user. Return
        `None` if it was not run, or refused; then the user has been told.
        """
        node = self._console.place_of(command)
        if node is None:
            return None
        return await self._console.operations.carry_out(node, command, title, lines)


@dataclass(frozen=True, kw_only=True)
class Panel:
    """A screen that a digit opens. `permission` is what a user needs for it."""

    name: str
    screen: Callable[[PanelContext], ConsoleScreen]
    permission: str | None = None
