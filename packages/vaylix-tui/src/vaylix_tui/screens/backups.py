"""The backups screen: write, verify and restore the backups of all nodes."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, ClassVar

import vaylix_protocol as vtp
from vaylix_client import Client
from vaylix_tui.facts.listings import fields_of
from vaylix_tui.facts.node import as_number
from vaylix_tui.facts.text import Grade, counted, number, size
from vaylix_tui.screens.acts import Action
from vaylix_tui.screens.table import TableScreen
from vaylix_tui.widgets.lines import GRADES
from vaylix_tui.widgets.rows import Column, Row

if TYPE_CHECKING:
    from vaylix_tui.facts.node import NodeFacts

__all__ = ["BackupsScreen"]


class BackupsScreen(TableScreen):
    """Each node has a backup directory of its own."""

    title_text = "Backups"
    extension = "show_backups"
    acts: ClassVar = (
        Action(
            "enter",
            "Restore",
            "Check the backup, then restore it",
            "restore",
            "restore",
            changes=True,
        ),
        Action("v", "Verify", "Verify the backup on its node", "verify", "backup"),
        Action(
            "n",
            "New",
            "Back up the node selected on screen 1, and verify",
            "new",
            "backup",
            changes=True,
        ),
        Action(
            "s",
            "Snapshot",
            "Take a snapshot on that node, for a faster restart",
            "snapshot",
            "snapshot",
            changes=True,
        ),
        Action("o", "Other file", "Verify another file of that node", "other", "backup"),
    )
    columns: ClassVar = (
        Column("FILE", 28),
        Column("NODE", 8),
        Column("WRITTEN", 16),
        Column("ENTRIES", 8, is_right=True),
        Column("MANIFEST", 9),
        Column("SIZE", 10, is_right=True),
    )

    async def load(self) -> None:
        """List the backups of all nodes, the newest first."""
        found: list[tuple[int, Row]] = []
        nodes = self.console.fleet.cluster.answering
        for node in nodes:
            listed = await self.ask(node, Client.show_backups())
            if listed is None:
                return
            found += [_row(node, name, fields_of(text)) for name, text in listed.items()]
        found.sort(key=lambda each: -each[0])
        self.rows.fill(row for _, row in found)
        self.rows.empty_text = "No backups; press n to write one."
        node_count = counted(len(nodes), "node")
        self.caption(f"{counted(len(found), 'backup')} at {node_count}" * bool(nodes))

    @property
    def _chosen(self) -> tuple[NodeFacts, str] | None:
        """Node and file of the selected row."""
        address, _, name = (self.rows.selected or "").partition(" ")
        for node in self.console.fleet.cluster.nodes:
            if node.address == address:
                return node, name
        return None

    def do_new(self) -> None:
        """Write a backup."""
        self.console.operations.back_up()

    def do_verify(self) -> None:
        """Verify the selected backup."""
        if self._chosen is not None:
            self.console.work(self._verify(*self._chosen))

    async def _verify(self, node: NodeFacts, name: str) -> None:
        title = f"verify {name} at {node.name}"
        self.console.say(f"{title} …")
        reply = await self.console.operations.run(node, vtp.BackupVerifyFrom(name), title)
        if reply is not None:
            self.console.report(f"backup {name} at {node.name} is valid", Grade.GOOD)

    def do_other(self) -> None:
        """Verify a file that is not in the list."""
        node = self.node

        def on_submit(name: str) -> None:
            if node is not None and name:
                self.console.work(self._verify(node, name))

        self.prompt.open(
            "file ", "", on_submit, hint="a path below the backup directory of the node"
        )

    def do_snapshot(self) -> None:
        """Take a snapshot."""
        if self.node is not None:
            self.console.work(self._snapshot(self.node))

    async def _snapshot(self, node: NodeFacts) -> None:
        title = f"Snapshot at {node.name}"
        lines = ["The node writes its whole state, so that it restarts faster."]
        if await self.console.operations.carry_out(node, vtp.Snapshot(), title, lines) is not None:
            self.console.report(f"snapshot taken at {node.name}", Grade.GOOD)

    def do_restore(self) -> None:
        """Restore the selected backup."""
        if self._chosen is not None:
            self.console.work(self._restore(*self._chosen))

    async def _restore(self, node: NodeFacts, name: str) -> None:
        console, context = self.console, self.console.settings.name
        if node.role == "follower":
            console.say(f"{node.name} is not the leader: promote it first, with p on screen 1")
            return
        title = f"Restore {name} at {node.name}"
        checked = await console.operations.run(node, vtp.RestoreCheckFrom(name), f"check {name}")
        if not isinstance(checked, vtp.CountReply):
            return
        lines = [
            f"ALL KEYS OF {context} ARE REPLACED by the {number(checked.value)} of this backup.",
            "Later writes are lost. Users and roles are kept.",
        ]
        if (
            await console.operations.carry_out(node, vtp.RestoreFrom(name), title, lines)
            is not None
        ):
            text = f"{number(checked.value)} keys restored from {name}, by {console.user}"
            console.report(text, Grade.WARNING)


def _row(node: NodeFacts, name: str, fields: dict[str, str]) -> tuple[int, Row]:
    written = as_number(fields.get("created_at_ms"))
    manifest = fields.get("manifest", "unknown")
    grade = {"fits": Grade.GOOD, "differs": Grade.BAD}.get(manifest, Grade.WARNING)
    when = "–"
    if written is not None:
        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(written / 1000))
    cells = (
        name,
        node.name,
        when,
        number(as_number(fields.get("entries"))),
        (f"{grade.sign} {manifest}", GRADES[grade]),
        size(as_number(fields.get("bytes")) or 0),
    )
    return written or 0, Row(f"{node.address} {name}", cells)
