"""Administrative operations: ask for confirmation, run the command, report the outcome."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_client.contexts import reads_only
from vaylix_client.errors import ClientError, OutcomeUnknownError, QuotaExceededError
from vaylix_client.hints import remedy_for
from vaylix_client.internal import all_nodes
from vaylix_client.internal.quota_hints import UNNAMED_QUOTA, quota_hint
from vaylix_client.internal.transaction_guard import TransactionGuard
from vaylix_client.tools import PrefixDeletion, run
from vaylix_protocol import without_credentials
from vaylix_protocol.grammar import (
    IfNotExists,
    OutputMode,
    command_phrase,
    format_reply,
    help_text,
    parse_typed_line,
)
from vaylix_tui.context import Live, present, subject
from vaylix_tui.facts.danger import LOCAL, Consent, consent_for, typed_consent
from vaylix_tui.facts.effects import effects
from vaylix_tui.facts.text import Grade, counted, fit, number
from vaylix_tui.facts.user_input import InputError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_tui.context import ConsoleContext
    from vaylix_tui.facts.node import NodeFacts
    from vaylix_tui.nodes.runner import CheckedReply


_PROMOTION_SECONDS: Final = 15.0
_QUEUE_MAX: Final = 127
_NOTHING_QUEUED: Final = "nothing is queued; multi begins a transaction"
_DISCARDED: Final = "transaction discarded"
_EFFECTS_MAX: Final = 8


class Operations:
    """Operations on the selected node. Each runs in a worker, so the screens stay responsive."""

    def __init__(self, console: ConsoleContext) -> None:
        self._console = console
        self._transaction = TransactionGuard()
        self._queue: list[vtp.Command] = []

    async def carry_out(
        self, node: NodeFacts, command: vtp.Command, title: str, lines: Live[Sequence[str]] = ()
    ) -> vtp.Reply | None:
        """Ask for confirmation, run a command, and return its reply.

        Return `None` if it was cancelled or failed; a failure has been reported to the user.
        """
        if not await self.consented(node, command, title, lines):
            return None
        return await self.run(self.target(node, command), command, title)

    def target(self, node: NodeFacts, command: vtp.Command) -> NodeFacts:
        """Return where a command for a node goes now: a change of a cluster follows its leader."""
        return node if reads_only(command) or type(command) in LOCAL else self._leader(node)

    def _leader(self, earlier: NodeFacts) -> NodeFacts:
        return earlier if earlier.role == "standalone" else self._console.leader_node or earlier

    async def consented(
        self,
        node: NodeFacts,
        command: vtp.Command,
        title: Live[str],
        lines: Live[Sequence[str]] = (),
    ) -> bool:
        """Return whether the user gives the confirmation that this command needs."""
        console = self._console
        if not reads_only(command) and self._refuse_if_read_only():
            return False
        consent = self._consent(node, command)
        if not consent.is_needed:
            return True
        return await console.confirm(
            title,
            lambda: present(lines) or self._effects(self.target(node, command), command),
            consent,
        )

    def _consent(self, node: NodeFacts, command: vtp.Command) -> Consent:
        settings = self._console.settings
        return consent_for(
            command,
            reads_only=reads_only(command),
            node=node.name,
            context=settings.name,
            is_critical=settings.is_critical,
        )

    def _effects(self, node: NodeFacts, command: vtp.Command) -> list[str]:
        console = self._console
        return effects(command, console.fleet.cluster, name=subject(console), node=node.name)

    def _refuse_if_read_only(self) -> bool:
        settings = self._console.settings
        if settings.is_read_only:
            self._console.say(f"{settings.name} is read-only in your configuration", Grade.BAD)
        return settings.is_read_only

    async def run(self, node: NodeFacts, command: vtp.Command, title: str) -> vtp.Reply | None:
        """Run a command without asking for confirmation."""
        checked = await self.run_checked(node, command, title)
        return None if checked is None else checked.reply

    async def run_checked(
        self, node: NodeFacts, command: vtp.Command, title: str
    ) -> CheckedReply | None:
        """Do as `run`. A warning has been reported, and no message of success may replace it."""
        try:
            return await self._attempt(node, command, title)
        except InputError:
            return None

    async def attempt(self, node: NodeFacts | None, command: vtp.Command, title: str) -> vtp.Reply:
        """Run a command without asking. A failure is reported, and raised as `InputError`."""
        return (await self._attempt(node, command, title)).reply

    async def _attempt(
        self,
        node: NodeFacts | None,
        command: vtp.Command,
        title: str,
        creation: IfNotExists | None = None,
    ) -> CheckedReply:
        """Do as `attempt`, and also return any warning, which is reported in place of "done"."""
        console = self._console
        if node is None:
            raise InputError("No node is known.")
        title = without_credentials(title)
        if not reads_only(command):
            console.say(f"{title} …")
        try:
            checked = await self._send(node, command, creation)
        except OutcomeUnknownError as error:
            failure = f"outcome unknown: {error.message}"
        except ClientError as error:
            failure = _with_remedy(error)
        else:
            if not isinstance(reply := checked.reply, vtp.ErrorReply):
                self._follow_own_password(command)
                if not reads_only(command):
                    console.ask_anew()
                if checked.warning:
                    console.report(f"{title}, by {console.user}: {checked.remarks}", Grade.WARNING)
                return checked
            hint = quota_hint(command, node.info) if reply == UNNAMED_QUOTA else ""
            failure = f"{reply.code}, {hint or _with_remedy(reply)}"
            failure = checked.with_remarks(without_credentials(failure))
        console.report(f"{title}: {failure}")
        raise InputError(failure)

    async def _send(
        self, node: NodeFacts, command: vtp.Command, creation: IfNotExists | None
    ) -> CheckedReply:
        runner = self._console.runner
        if self._goes_to_all(command):
            return await runner.run_at_all(self._console.fleet.cluster, command)
        checked = await runner.run_checked(node.address, command)
        if creation is not None and (remark := creation.remark(checked.reply)):
            return replace(checked, reply=vtp.Ok(), warning=remark)
        return checked

    def _follow_own_password(self, command: vtp.Command) -> None:
        """Log in again if a command has ended the console's other connections."""
        login = self._console.fleet.access.login
        if login is None or not (login.is_accepted and isinstance(command, vtp.AlterUserPassword)):
            return
        if login.user == command.username:
            self._console.log_in(command.username, command.password)

    def _goes_to_all(self, command: vtp.Command) -> bool:
        cluster = self._console.fleet.cluster
        has_several = len(cluster.nodes) > 1 or len(cluster.servers) > 1
        return has_several and isinstance(command, all_nodes.COMMANDS)

    async def submit(self, command: vtp.Command, title: str) -> bool:
        """Run the command of a form; return false if the user cancels, or raise `InputError`.

        Submitting the form confirms a reversible change.
        """
        node = self._console.node_for(command)
        if node is None or self._refuse_if_read_only():
            return False
        needs_word = self._consent(node, command).word is not None
        if needs_word and not await self.consented(node, command, title):
            return False
        await self._apply(node, command, title)
        return True

    def change(self, command: vtp.Command, title: str, node: NodeFacts | None = None) -> None:
        """Confirm and run a change in the background, and report its outcome."""
        node = node or self._console.node_for(command)
        if node is not None:
            self._console.work(self._change(node, command, title))

    async def _change(self, node: NodeFacts, command: vtp.Command, title: str) -> None:
        if await self.consented(node, command, title):
            with suppress(InputError):
                await self._apply(node, command, title)

    async def _apply(self, node: NodeFacts, command: vtp.Command, title: str) -> None:
        """Run a confirmed change, and report its outcome; raise `InputError`."""
        checked = await self._attempt(self.target(node, command), command, title)
        if checked.warning:
            return
        if isinstance(checked.reply, vtp.Bool | vtp.CountReply) and not checked.reply.value:
            self._console.say(f"{title}: there was nothing to change")
        else:
            self.report_done(title)

    def report_done(self, title: str) -> None:
        """Record a change that has succeeded, and poll for its effect."""
        # Only the first letter: names keep their case.
        what = title[:1].lower() + title[1:]
        self._console.report(f"{what}: done, by {self._console.user}", Grade.GOOD)
        self._console.fleet.wake()

    def maintain(self) -> None:
        """End the maintenance that is on, or begin one: of the cluster, where it knows that."""
        console = self._console
        node, leader, cluster = console.selected_node, console.leader_node, console.fleet.cluster
        if node is None or leader is None:
            return
        if cluster.is_in_maintenance:
            console.work(self._end_cluster_maintenance(leader))
        elif node.role == "standalone" and "cluster" in node.maintenance_scopes:
            console.work(self._end_cluster_maintenance(node))
        elif node.shares_users and not node.is_in_maintenance:
            console.work(self._begin_cluster_maintenance(node, node))
        elif (
            cluster.is_cluster
            and "cluster_maintenance_on" in leader.extensions
            and "node" not in node.maintenance_scopes
        ):
            console.work(self._begin_cluster_maintenance(leader, node))
        else:
            self.maintain_node()

    def maintain_node(self) -> None:
        """Toggle maintenance mode on the selected node."""
        node = self._console.selected_node
        if node is not None and self._answers(node):
            self._console.work(self._maintain_node(node))

    def _answers(self, node: NodeFacts) -> bool:
        """Return whether a node answers, and say so if not."""
        if not node.answers:
            self._console.say(f"{node.name} does not answer; select another node", Grade.BAD)
        return node.answers

    async def _begin_cluster_maintenance(self, leader: NodeFacts, selected: NodeFacts) -> None:
        context = subject(self._console)
        where = "on all servers" if leader.shares_users else "whichever node leads"
        lines = [
            f"ALL WRITES TO {context} WOULD STOP, {where}.",
            f"For {selected.name} alone: esc, then M.",
            "",
            "All nodes refuse writes, MULTI and restores until you end it.",
            "Reads and backups continue. It survives failovers and restarts.",
        ]
        title = f"Maintenance of all nodes of {context}"
        if await self.carry_out(leader, vtp.ClusterMaintenanceOn(), title, lines) is not None:
            self.report_done("cluster maintenance on")

    async def _end_cluster_maintenance(self, leader: NodeFacts) -> None:
        context = subject(self._console)

        def lines() -> list[str]:
            if "node" in (node := self._leader(leader)).maintenance_scopes:
                return [f"{node.name} stays in its own maintenance, and refuses writes."]
            return [f"{context} accepts writes again."]

        title = f"End maintenance of {context}"
        if await self.carry_out(leader, vtp.ClusterMaintenanceOff(), title, lines) is not None:
            self.report_done("cluster maintenance off")

    async def _maintain_node(self, node: NodeFacts) -> None:
        context = subject(self._console)
        if "node" in node.maintenance_scopes:
            title = f"End maintenance on {node.name}"
            lines = [f"{node.name} of {context} accepts writes again."]
            if "cluster" in node.maintenance_scopes:
                lines = [f"The maintenance of all nodes of {context} stays on."]
            done = await self.carry_out(node, vtp.MaintenanceOff(), title, lines)
        else:
            title = f"Maintenance on {node.name}"
            done = await self.carry_out(node, vtp.MaintenanceOn(), title)
        if done is not None:
            self.report_done(title)

    def reload(self) -> None:
        """Reload the settings of all nodes, and show what each has applied."""
        if (node := self._console.selected_node) is not None:
            self._console.work(self._reload(node))

    async def _reload(self, node: NodeFacts) -> None:
        title = f"Reload the settings of {subject(self._console)}"
        if not await self.consented(node, command := vtp.ReloadSettings(), title):
            return
        try:
            checked = await self._attempt(node, command, title)
        except InputError as error:
            # The status line is too short for the causes of several nodes.
            self._console.read(title, str(error))
            return
        if not checked.warning:
            self.report_done(title)
        self._console.read(title, format_reply(checked.reply, OutputMode.TABLE))

    def promote(self) -> None:
        """Make the selected node the leader."""
        node = self._console.selected_node
        if node is None or not self._answers(node):
            return
        if node.name == self._console.fleet.cluster.leader_name:
            self._console.say(f"{node.name} is already the leader; select a follower")
        elif node.name in self._console.fleet.cluster.read_replicas:
            self._console.say(f"{node.name} is a read replica; join it (a) before it can lead")
        elif node.role != "follower":
            self._console.say(f"{node.name} is not a follower, so it cannot become the leader")
        else:
            self._console.work(self._promote(node))

    async def _promote(self, node: NodeFacts) -> None:
        console = self._console
        title = f"Make {node.name} the leader of {subject(console)}"

        def lines() -> list[str]:
            leader = console.fleet.cluster.leader_name or "The leader"
            return [
                f"{leader} transfers leadership once {node.name} has caught up.",
                "Writes pause for a few milliseconds; none is lost.",
            ]

        if await self.consented(node, vtp.PromoteFollower(), title, lines):
            await self.transfer_leadership(node)

    async def transfer_leadership(self, node: NodeFacts) -> bool:
        """Make a node the leader without asking; report the outcome, return whether it leads."""
        console = self._console
        title = f"Make {node.name} the leader of {subject(console)}"
        if await self.run(node, vtp.PromoteFollower(), title) is None:
            return False
        end = time.monotonic() + _PROMOTION_SECONDS
        while time.monotonic() < end:
            console.fleet.wake()
            await asyncio.sleep(0.2)
            leader = console.fleet.cluster.leader
            if leader is not None and leader.name == node.name:
                console.report(f"leadership moved to {node.name}, by {console.user}", Grade.GOOD)
                return True
        now = console.fleet.cluster.leader_name or "unknown"
        console.report(f"promotion of {node.name} timed out; leader {now}")
        return False

    def back_up(self) -> None:
        """Write a backup at the selected node, or another if that is down, and verify it."""
        node = self._console.answering_node
        if node is not None:
            self._console.work(self._back_up(node))

    async def _back_up(self, node: NodeFacts) -> None:
        console = self._console
        file = f"{console.settings.name}-{time.strftime('%Y%m%d-%H%M%S')}.json"
        file = "".join(each if each.isalnum() or each in ".-_" else "-" for each in file)
        title = f"Back up to {file} at {node.name}"
        lines = ["All keys are written to this file in the backup directory.", ""]
        lines.append("Then the server reads it back and verifies it.")
        command = vtp.BackupTo(file)
        if not await self.consented(node, command, title, lines):
            return
        if await self.run(self.target(node, command), command, title) is None:
            return
        read = await self.run_checked(node, vtp.BackupVerifyFrom(file), f"Verify {file}")
        if read is None:
            return
        verified = "" if read.warning else " and verified"
        text = f"backup {file} written at {node.name}{verified}, by {console.user}"
        console.report(read.with_remarks(text), read.grade)

    def delete_prefix(self, prefix: str) -> None:
        """Count the keys that begin with a literal prefix, ask, and delete them."""
        node = self._console.leader_node
        if node is not None and not self._refuse_if_read_only():
            self._console.work(self._delete_prefix(node, prefix))

    async def _delete_prefix(self, node: NodeFacts, prefix: str) -> None:
        console, settings = self._console, self._console.settings
        title, execute = f"Delete the prefix {prefix}", partial(console.runner.ask, node.address)

        def advance(_: int) -> None:
            console.say(f"{title}: {progress()} …")

        def progress() -> str:
            return f"{counted(deletion.counted, 'key')} found, {number(deletion.deleted)} deleted"

        try:
            deletion = PrefixDeletion(prefix)
        except ClientError as error:
            console.say(error.message, Grade.BAD)
            return
        try:
            await run(deletion.count(advance), execute)
            console.say("" if deletion.counted else f"no key begins with {prefix}")
            lines = [
                f"Deletes {counted(deletion.counted, 'key')} of {subject(console)}, in batches.",
                "Keys that get this prefix meanwhile may be deleted, too.",
            ]
            consent = typed_consent(prefix, context=settings.name, is_critical=settings.is_critical)
            if not (deletion.counted and await console.confirm(title, lines, consent)):
                return
            execute = partial(console.runner.ask, self._leader(node).address)
            await run(deletion.delete(advance), execute)
        except ClientError as error:
            console.report(f"{title}: stopped with {progress()}: {_with_remedy(error)}")
        else:
            self.report_done(f"{title} ({counted(deletion.deleted, 'key')})")
        console.ask_anew()

    # The command line

    def run_line(self, line: str) -> None:
        """Run a command line in the syntax of the shell, or open the screen that it names."""
        line = line.strip()
        if not line or self._console.open_tab_by_title(line):
            return
        try:
            parsed = parse_typed_line(line)
        except (vtp.CommandError, vtp.LocalProtocolError) as error:
            self.refuse_line(line, str(error))
            return
        in_transaction = self._transaction.is_open or self._transaction.fault is not None
        match parsed:
            case vtp.Del((b"--prefix", prefix)) if not in_transaction:
                self.delete_prefix(prefix.decode())
            case vtp.Del(keys) if any(key.partition(b"=")[0] == b"--prefix" for key in keys):
                self.refuse_line(line, "usage: del --prefix <prefix>, in no transaction")
            case IfNotExists(command):
                self._dispatch(line, command, parsed)
            case _:
                self._dispatch(line, parsed)

    def refuse_line(self, line: str, why: str) -> None:
        """Say why a command line is not run, and give up the transaction that it belongs to."""
        if self._transaction.on_failed("a line was refused", line):
            why = f"transaction given up: {why}"
        self._console.say(why, Grade.BAD)

    def _dispatch(
        self,
        line: str,
        command: vtp.Command | vtp.Help | vtp.Exit,
        creation: IfNotExists | None = None,
    ) -> None:
        console, transaction = self._console, self._transaction
        if isinstance(command, vtp.Exit):
            console.exit()
        elif isinstance(command, vtp.Help):
            console.read("Commands", help_text(line.partition(" ")[2]))
        elif isinstance(command, vtp.Auth):
            console.log_in(command.username, command.password)
        elif transaction.skips(command):
            if refusal := transaction.skip(command):
                console.say(refusal, Grade.BAD)
            else:
                console.say(_DISCARDED)
        elif transaction.is_open:
            self._continue_transaction(line, command)
        elif isinstance(command, vtp.Multi):
            self._queue = []
            transaction.on_accepted(command)
            console.say("MULTI: commands are queued until exec or discard")
        elif isinstance(command, vtp.Exec | vtp.Discard):
            console.say(_NOTHING_QUEUED)
        elif isinstance(command, vtp.ShowClients):
            console.open_tab_by_title("Clients")
            console.ask_anew()
        else:
            console.work(self._run_command(line, command, creation))

    def _continue_transaction(self, line: str, command: vtp.Command) -> None:
        console, queue = self._console, self._queue
        if isinstance(command, vtp.Multi):
            queued = counted(len(queue), "command")
            console.say(f"a transaction of {queued} is open; exec or discard ends it", Grade.BAD)
        elif isinstance(command, vtp.Discard):
            self._transaction.on_accepted(command)
            console.say(_DISCARDED)
        elif isinstance(command, vtp.Exec):
            self._transaction.on_accepted(command)
            console.work(self._execute(queue))
        elif len(queue) == _QUEUE_MAX:
            self.refuse_line(line, f"a transaction holds at most {_QUEUE_MAX} commands")
        else:
            queue.append(command)
            console.say(f"{len(queue)} queued; exec runs them, discard drops them")

    async def _run_command(
        self, line: str, command: vtp.Command, creation: IfNotExists | None
    ) -> None:
        node = self._console.node_for(command)
        if node is None:
            return

        def question() -> str:
            where = "all nodes" if self._goes_to_all(command) else self.target(node, command).name
            return f"{_title(line, command)} at {where}"

        def lines() -> list[str]:
            found = self._effects(self.target(node, command), command)
            return list(map(without_credentials, found))

        if not await self.consented(node, command, question, lines):
            return
        title = question()
        with suppress(InputError):
            checked = await self._attempt(self.target(node, command), command, title, creation)
            if not (checked.warning and isinstance(checked.reply, vtp.Ok | vtp.CountReply)):
                self._show_reply(command, checked, title)

    def _show_reply(self, command: vtp.Command, checked: CheckedReply, title: str) -> None:
        reply, done = checked.reply, f"{title}: done, by {self._console.user}"
        text = format_reply(reply, OutputMode.TABLE)
        if isinstance(command, vtp.ShowLocks):
            text += "\n\nThese are lockouts after failed logins; :holder lists held locks."
        if reads_only(command):
            remarks = [f"{checked.grade.sign} {checked.remarks}"] if checked.remarks else []
            self._console.read(title, "\n\n".join((*remarks, text)))
        elif isinstance(reply, vtp.Ok):
            self._console.report(checked.with_remarks(done), checked.grade)
        elif isinstance(reply, vtp.Bool | vtp.Integer | vtp.CountReply):
            self._console.report(checked.with_remarks(f"{done}; reply: {text}"), checked.grade)
        else:
            # Values stay out of the journal.
            self._console.report(checked.with_remarks(done), checked.grade)
            self._console.read(title, text)

    def _effects_of_all(self, node: NodeFacts, commands: Sequence[vtp.Command]) -> list[str]:
        """Return the first sentence about each change; those on all keys come first."""
        ordered = sorted(commands, key=lambda command: not isinstance(command, vtp.Clear))
        found = dict.fromkeys(
            each for command in ordered for each in self._effects(node, command)[:1]
        )
        more = len(found) - _EFFECTS_MAX
        return [*list(found)[:_EFFECTS_MAX], *[f"And {more} more changes."] * (more > 0)]

    async def _execute(self, commands: Sequence[vtp.Command]) -> None:
        """Run what was queued, as one transaction."""
        console, node = self._console, self._console.leader_node
        if node is None or not commands:
            console.say(_NOTHING_QUEUED)
            return

        def question() -> str:
            return f"Transaction of {len(commands)} commands at {self._leader(node).name}"

        if not all(map(reads_only, commands)):
            lines = partial(self._effects_of_all, node, commands)
            consent = Consent(is_needed=True, word=console.settings.name)
            if self._refuse_if_read_only() or not await console.confirm(question, lines, consent):
                return
        title = question()
        try:
            replies = await console.runner.run_as_one(self._leader(node).address, commands)
        except ClientError as error:
            console.report(f"{title}: {_with_remedy(error)}")
            return
        console.read(title, "\n".join(format_reply(reply) for reply in replies))


def _title(line: str, command: vtp.Command) -> str:
    """Return the line for titles and the journal, without passwords and long values."""
    if isinstance(command, vtp.CreateUser | vtp.AlterUserPassword):
        return without_credentials(f"{command_phrase(line)} {command.username}")
    return fit(without_credentials(line), 48)


def _with_remedy(error: ClientError | vtp.ErrorReply) -> str:
    hint = error.hint if isinstance(error, QuotaExceededError) else ""
    return "; ".join(filter(None, (error.message, hint or remedy_for(error.code, error.message))))
