"""Applies committed batches to the state, and answers those that wait for them."""

from __future__ import annotations

from collections import deque
from math import inf
from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorReply
from vaylix_server.interfaces import BuiltinAckMode
from vaylix_server.state.maintenance import SetMaintenance
from vaylix_server.write.not_executed import OUT_OF_MEMORY
from vaylix_server.write.sources import remember

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_server.interfaces import AckMode
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.state.outcomes import Outcome
    from vaylix_server.write.gather import PendingBatch
    from vaylix_server.write.persist import Persister
    from vaylix_server.write.run import Run, RunOwner

    # Each run with its results, or with the one error that answers it.
    _Answered = list[tuple[Run, Sequence[Outcome] | ErrorReply]]


# Batches that are applied and that the ack mode holds back.
UNANSWERED_BATCHES_MAX: Final = 64


class Applier:
    """Turns committed batches into state and results; holds back results as the ack mode says."""

    def __init__(self, machine: StateMachine, ack_mode: AckMode, persister: Persister) -> None:
        self._machine = machine
        self._ack_mode = ack_mode
        self._persister = persister
        # An applied batch is committed, and only `all` asks for more.
        self.commit_suffices = isinstance(ack_mode, BuiltinAckMode) and (
            persister.is_standalone or ack_mode.name != "all"
        )
        # Whether changes of users and roles wait for the ack mode, too.
        self.holds_changes_back = True
        # Applied, and waiting for the ack mode: (last index, runs with results).
        self._unanswered: deque[tuple[int, _Answered]] = deque()

    @property
    def unanswered_count(self) -> int:
        """How many applied batches the ack mode holds back."""
        return len(self._unanswered)

    def unanswered_runs(self) -> list[Run]:
        """Return the runs that the ack mode holds back, in order."""
        return [run for _, answered in self._unanswered for run, _ in answered]

    def apply(self, proposal: PendingBatch) -> None:
        """Apply a batch and keep the results for those who wait for them."""
        machine, runs = self._machine, proposal.runs
        if proposal.batch is not None:
            machine.keyspace.reclaim_ms_max = proposal.timestamp_ms
        change = runs[0].change
        if change is not None:
            outcome = machine.apply_change(change)
            answered: _Answered = [(runs[0], [outcome])]
        else:
            checks_again = proposal.access_revision != machine.access.revision or (
                machine.maintenance_reason is not None and proposal.batch is not None
            )
            answered = self._execute(runs, proposal.timestamp_ms, checks_again=checks_again)
        # Reads wait for the answers before them, but not for any node.
        index = 0
        if proposal.batch is not None:
            if proposal.has_origins and machine.outcomes is not None:
                remember(machine.outcomes, proposal.batch, answered)
            machine.advance(proposal.batch)
            # Maintenance must begin and end while a node is down, whatever the ack mode.
            if change is None or (
                self.holds_changes_back and not isinstance(change, SetMaintenance)
            ):
                index = machine.last_applied
        self._unanswered.append((index, answered))

    def reject(self, runs: list[Run], reply: ErrorReply) -> None:
        """Let runs that change nothing be answered by an error, behind all results before it."""
        self._unanswered.append((0, [(run, reply) for run in runs]))

    def answer(self) -> None:
        """Answer as far as the ack mode allows."""
        if not self._unanswered:
            return
        if self.commit_suffices:
            acknowledged = self._machine.last_applied
        elif len(self._unanswered) == 1 and not self._unanswered[0][0]:
            # Mere reads need no node.
            acknowledged = 0
        else:
            acknowledged = self._ack_mode.acknowledged(self._persister.progress())
        owners: dict[RunOwner, None] = {}
        while self._unanswered and self._unanswered[0][0] <= acknowledged:
            for run, results in self._unanswered.popleft()[1]:
                # A native run has a tuple, for which the second test would be slow.
                if isinstance(results, tuple) or not isinstance(results, ErrorReply):
                    run.owner.settle(run, results)
                else:
                    run.owner.fail(run, results)
                owners[run.owner] = None
        for owner in owners:
            owner.flush()

    def pop_unanswered(self, started_before: float = inf) -> list[Run]:
        """Return the runs that the ack mode holds back, which it will not release in time."""
        runs: list[Run] = []
        while self._unanswered and self._unanswered[0][1][0][0].started < started_before:
            runs += [run for run, _ in self._unanswered.popleft()[1]]
        return runs

    def _execute(self, runs: list[Run], now_ms: int, *, checks_again: bool) -> _Answered:
        keyspace, native_count = self._machine.keyspace, 0
        for run in runs:
            if run.span is not None:
                native_count += run.count
        if native_count:
            keyspace.reclaim_for(native_count, now_ms)
        answered: _Answered = []
        for run in runs:
            if run.refusal is not None:
                answered.append((run, run.refusal))
                continue
            try:
                results = (
                    self._apply_checked(run, now_ms)
                    if checks_again
                    else run.execute(keyspace, now_ms)
                )
            except MemoryError:
                if run.logged_count:
                    raise
                # The state is still what the log says.
                results = [OUT_OF_MEMORY] * run.count
            answered.append((run, results))
        return answered

    def _apply_checked(self, run: Run, now_ms: int) -> Sequence[Outcome]:
        run.spell_out()
        return self._machine.apply_checked(run.commands, [(run.principal, run.count)], now_ms)
