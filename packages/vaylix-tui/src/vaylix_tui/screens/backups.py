"""The backups screen: the state of the continuous backup, and the dumps of all nodes."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar

import vaylix_protocol as vtp
from vaylix_client import Client
from vaylix_client.errors import ClientError
from vaylix_client.reports import DumpRow, backups_report, dump_rows
from vaylix_protocol import without_credentials
from vaylix_tui.context import subject
from vaylix_tui.facts.effects import shared_effects
from vaylix_tui.facts.text import Grade, counted, number, size
from vaylix_tui.facts.user_input import required
from vaylix_tui.screens.acts import Action
from vaylix_tui.screens.table import TableScreen
from vaylix_tui.widgets.lines import GRADES
from vaylix_tui.widgets.rows import Column, Row

if TYPE_CHECKING:
    from vaylix_tui.facts.node import NodeFacts


class BackupsScreen(TableScreen):
    """Each node has a backup directory of its own."""

    title_text = "Backups"
    extension = "show_backups"
    _is_polled = True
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
        Column("FILE"),
        Column("NODE", 8),
        Column("WRITTEN", 16),
        Column("KEYS", 9, is_right=True),
        Column("MANIFEST", 9),
        Column("SIZE", 11, is_right=True, screen_width_min=100),
    )

    def __init__(self) -> None:
        super().__init__()
        # What SHOW BACKUPS says of each file, by address and name.
        self._listed: dict[tuple[str, str], str] = {}

    async def load(self) -> None:
        """Describe the continuous backup, and list the dumps of all nodes, the newest first."""
        addresses = {node.name: node.address for node in self.console.fleet.cluster.nodes}
        replies = await self._ask_all(Client.show_backups())
        if not any(reply.health for reply in replies):
            return
        self._listed = {
            (addresses[reply.node], name): text
            for reply in replies
            for name, text in reply.entries.items()
        }
        width = min(max(4, *map(len, addresses)), 21)
        nodes = Column("NODE", width, is_identifier=True)
        self.rows.columns = (self.columns[0], nodes, *self.columns[2:])
        self.rows.fill(_row(addresses[dump.node], dump) for dump in dump_rows(replies))
        searched = [reply for reply in replies if not reply.failure]
        self.rows.empty_text = "No dumps; press n to write one." if searched else ""
        if not any(node.makes_dumps for node in self.console.fleet.cluster.answering):
            self.rows.empty_text = "No dumps on this data engine; :backup says why."
        report = backups_report(replies)
        title, *lines = report.summary.split("\n")
        dumps = f"{counted(len(self._listed), 'dump')}; {counted(len(searched), 'node')} searched"
        self.caption(title, "\n".join((*lines, *report.notes, dumps)))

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
        location = f"{without_credentials(name)} at {node.name}"
        title = f"verify {location}"
        self.console.say(f"{title} …")
        checked = await self.console.operations.run_checked(node, vtp.BackupVerifyFrom(name), title)
        if checked is not None and not checked.warning:
            self.console.report(checked.with_remarks(f"backup {location} is valid"), Grade.GOOD)

    def do_other(self) -> None:
        """Verify a file that is not in the list."""
        node = self.node

        def on_submit(name: str) -> None:
            required(name, "the path of a file")
            if node is not None:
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
        if self._chosen is not None and self._may_act_on_selection():
            self.console.work(self._restore(*self._chosen))

    async def _restore(self, node: NodeFacts, name: str) -> None:
        console, context = self.console, subject(self.console)
        operations, cluster = console.operations, console.fleet.cluster
        if cluster.is_cluster and not cluster.has_leader:
            console.say("A restore needs a leader, and there is none: see screen 1", Grade.BAD)
            return
        listed = self._listed.get((node.address, name))

        def target() -> NodeFacts:
            now = console.fleet.cluster
            if now.leader and self._listed.get((now.leader.address, name), "") == listed:
                # The nodes share their backup directory.
                return now.leader
            return now.find(node.name) or node

        shown = without_credentials(name)
        check = await operations.run_checked(target(), vtp.RestoreCheckFrom(name), f"check {shown}")
        if check is None or not isinstance(check.reply, vtp.CountReply):
            return
        command, count = vtp.RestoreFrom(name), check.reply.value
        # Only this reply has the time and the warning of the dump. It fails without a sidecar.
        with suppress(ClientError):
            check = await console.runner.run_checked(target().address, vtp.BackupVerifyFrom(name))
        remarks = [f"{check.grade.sign} {check.remarks}"] if check.remarks else []

        def title() -> str:
            return f"Restore {shown} at {target().name}"

        def lines() -> list[str]:
            at = target()
            handover = f"Only the leader can restore, so {at.name} becomes the leader first."
            return [
                f"ALL KEYS OF {context} ARE REPLACED by the {number(count)} of this backup.",
                *remarks,
                *shared_effects(at),
                "Later writes are lost. Users and roles are kept.",
                *[handover] * (at.role == "follower"),
            ]

        if not await operations.consented(node, command, title, lines):
            return
        chosen = target()
        if chosen.role == "follower" and not await operations.transfer_leadership(chosen):
            return
        if await operations.run(chosen, command, title()) is not None:
            text = f"{counted(count, 'key')} restored from {shown}, by {console.user}"
            console.report(check.with_remarks(text), Grade.WARNING)


def _row(address: str, dump: DumpRow) -> Row:
    written, manifest = dump.time_ms, dump.manifest
    grade = {"fits": Grade.GOOD, "differs": Grade.BAD}.get(manifest, Grade.WARNING)
    when = "–"
    if written is not None:
        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(written / 1000))
    cells = (
        without_credentials(dump.file),
        dump.node,
        when,
        number(dump.keys),
        (f"{grade.sign} {manifest}", GRADES[grade]),
        size(dump.size_bytes or 0),
    )
    return Row(f"{address} {dump.file}", cells)
