"""The dialog that replaces a voter which has lost its data directory."""

from __future__ import annotations

from typing import TYPE_CHECKING

import vaylix_protocol as vtp
from vaylix_tui.context import subject
from vaylix_tui.facts.danger import typed_consent
from vaylix_tui.facts.text import Grade, entries
from vaylix_tui.facts.user_input import InputError
from vaylix_tui.screens.dialogs import Confirm
from vaylix_tui.widgets.lines import KEY, Lines, line

if TYPE_CHECKING:
    from textual import events

    from vaylix_tui.screens.base import ScreenContext


class ReplaceDialog(Confirm):
    """Asks for the name, removes the member, joins it again, and shows its catch-up.

    Closing the dialog stops nothing. After a failure, enter repeats the steps that are left.
    """

    def __init__(self, console: ScreenContext, name: str) -> None:
        settings = console.settings
        consent = typed_consent(name, context=settings.name, is_critical=settings.is_critical)
        super().__init__(f"Replace {name} of {subject(console)}", self._text, consent)
        self.console = console
        self._join = vtp.ClusterJoin(name, console.fleet.cluster.members[name])
        self._is_confirmed = self._has_joined = False
        self._failure = ""

    def _text(self) -> list[str]:
        name = self._join.node_id
        if self._has_joined:
            return self._catch_up()
        if self._failure:
            state = f"{Grade.BAD.sign} {self._failure}"
        elif self._is_confirmed:
            state = f"Removing {name}, and joining it again …"
        else:
            state = f"Removes {name}, and joins it again. It votes once it has received all data."
        return [state, "", "If this is interrupted after the removal, go on with:", self._remedy]

    @property
    def _remedy(self) -> str:
        return f":cluster join {self._join.node_id} {self._join.address}"

    def _catch_up(self) -> list[str]:
        name, cluster = self._join.node_id, self.console.fleet.cluster
        node = cluster.find(name)
        if node is None or cluster.is_emptied(node):
            progress = "waiting for the next poll"
        elif name in cluster.voters and cluster.reported(node, "state") == "ok":
            return [f"{Grade.GOOD.sign} {name} is replaced: it has caught up, and votes."]
        else:
            progress = f"{cluster.state(node)[1]}, lag {entries(cluster.lag(node))}"
        return [f"{name} has joined: {progress}.", "", "It catches up without the console, too."]

    def refresh_all(self) -> None:
        """Show the present step, and the keys that it has."""
        super().refresh_all()
        if self._is_confirmed:
            retry = (("enter", KEY), "  try again     ") if self._failure else ()
            for keys in self.query("#keys").results(Lines):
                keys.show([line(*retry, ("esc", KEY), "  close")])

    def on_key(self, event: events.Key) -> None:
        """Try again after a failure. Textual also calls the handler of the base class."""
        if event.key == "enter" and self._failure:
            self._accept()

    def _accept(self) -> None:
        self._is_confirmed, self._failure = True, ""
        self.query("#instruction, #error, TextField").remove()
        self.refresh_all()
        self.console.work(self._replace())

    async def _replace(self) -> None:
        console, name = self.console, self._join.node_id
        title = f"Replace {name}"

        async def send(command: vtp.Command) -> vtp.Reply:
            return await console.operations.attempt(console.leader_node, command, title)

        try:
            # The last poll may be outdated, and a removal would fence a node that is replaced.
            members = await send(vtp.ShowCluster())
            assert isinstance(members, vtp.Entries)
            state = dict(members.pairs).get(f"member.{name}.state".encode())
            if state in {b"unreachable", b"unknown"}:
                # The member may still be emptied, and then the join would change nothing.
                self._failure = f"The leader cannot reach {name}. Start it at {self._join.address}."
                return
            if state == b"emptied":
                await send(vtp.ClusterRemove(name))
                console.report(f"{name} is removed; next: {self._remedy}", Grade.NOTE)
            await send(self._join)
        except InputError as error:
            self._failure = str(error)
        else:
            self._has_joined = True
            console.operations.report_done(f"Remove and join {name}")
