"""What operations need from the application, so that they depend on no screen or widget."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol, TypeAlias, TypeVar

from vaylix_tui.facts.text import Grade

if TYPE_CHECKING:
    from collections.abc import Coroutine, Sequence

    from textual.worker import Worker

    from vaylix_protocol import Command
    from vaylix_tui.facts.danger import Consent
    from vaylix_tui.facts.node import NodeFacts
    from vaylix_tui.nodes.fleet import Fleet
    from vaylix_tui.nodes.runner import Runner
    from vaylix_tui.settings import ConsoleSettings


_T = TypeVar("_T")
# A part of a question, or a function that returns it for the present state of the cluster.
Live: TypeAlias = _T | Callable[[], _T]


def present(value: Live[_T]) -> _T:
    """Return the present value of a part of a question."""
    return value() if callable(value) else value


class ConsoleContext(Protocol):
    """The connections, the selected node and the dialogue with the user.

    `app.Console` implements it. All of it belongs to the thread of the event loop.
    """

    settings: ConsoleSettings
    fleet: Fleet
    runner: Runner

    @property
    def selected_node(self) -> NodeFacts | None:
        """The node under the cursor of the first screen."""

    @property
    def answering_node(self) -> NodeFacts | None:
        """The selected node; if that does not answer, the leader or any other that does."""

    @property
    def leader_node(self) -> NodeFacts | None:
        """The leader; `answering_node` if there is none, or this user may not see it."""

    @property
    def user(self) -> str:
        """The name of the user, for messages."""

    def node_for(self, command: Command) -> NodeFacts | None:
        """Return the node that a command goes to."""

    def work(self, coroutine: Coroutine[None, None, None]) -> Worker[None]:
        """Run a coroutine in the background. An exception is reported and ends nothing else."""

    def say(self, text: str, grade: Grade = Grade.NOTE) -> None:
        """Show a message in the status line."""

    def report(self, text: str, grade: Grade = Grade.BAD) -> None:
        """Show the outcome of an action, and record it in the journal."""

    def read(self, title: str, text: str) -> None:
        """Show a result: a short one in the status line, others in a pager."""

    async def confirm(self, title: Live[str], lines: Live[Sequence[str]], consent: Consent) -> bool:
        """Show a confirmation dialog and return whether the user confirmed. Call it in `work`."""

    def open_tab_by_title(self, title: str) -> bool:
        """Switch to the screen with this title, ignoring case; return whether there is one."""

    def ask_anew(self) -> None:
        """Reload the current screen."""

    def log_in(self, user: str, password: str) -> None:
        """Switch to another user on all nodes."""

    def exit(self) -> None:
        """Quit the console."""


def subject(console: ConsoleContext) -> str:
    """Return the cluster or server as a sentence names it: a bare "default" would be unclear."""
    name = console.settings.name
    if console.settings.is_named and name != "default":
        return name
    return f'{"cluster" if console.fleet.cluster.is_cluster else "server"} "{name}"'
