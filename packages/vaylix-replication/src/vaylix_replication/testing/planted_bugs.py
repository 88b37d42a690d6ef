"""Classic Raft bugs that can be planted, to prove that the simulator finds them.

    python -m vaylix_replication.testing.planted_bugs     search for each of them, print a table

The *core* is the Raft algorithm, and the *driver* the code that does its I/O. A bug is planted by
replacing a function of the core, or a method of the simulated driver, while a block runs. `BUGS`
lists them, each with a seed that finds it.

Import this module before you create a node: it switches a compiled core to its sources.
"""

from __future__ import annotations

import sys
import time
import traceback
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING
from unittest import mock

import msgspec

from vaylix_replication import HardState, Settings
from vaylix_replication.messages import AppendReply, TimeoutNow, Vote, VoteReply
from vaylix_replication.testing._sources import MODULES
from vaylix_replication.testing.simulation.cluster import simulate
from vaylix_replication.testing.simulation.disk import Disk
from vaylix_replication.testing.simulation.options import SimulationOptions
from vaylix_replication.testing.simulation.process import Process

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from vaylix_replication import Batch, Message, Restored, SnapshotMeta
    from vaylix_replication._progress import Progress
    from vaylix_replication._state import LeaderState, NodeState
    from vaylix_replication.ports import LogReader, SnapshotReader

__all__ = ["BUGS", "PlantedBug", "find", "plant"]

# An owner, the name of its attribute, and the replacement.
Replacement = tuple[object, str, object]


class PlantedBug(msgspec.Struct, frozen=True):
    """A bug: what is wrong, how to plant it, and a seed that finds it.

    `given_away_by` holds parts of error messages that identify this bug: rules of a
    `ViolationError`, or the condition of an assertion of the core. Other failures do not count.
    """

    name: str
    mistake: str
    seed: int
    given_away_by: tuple[str, ...]
    replacements: tuple[Replacement, ...]

    def evidence(self, error: Exception) -> str | None:
        """Return the part of a failure that identifies this bug, None if there is none."""
        text = str(error)
        if not text:
            # An assertion without a message has only its source line.
            text = traceback.extract_tb(error.__traceback__)[-1].line or ""
        return next((part for part in self.given_away_by if part in text), None)


@contextmanager
def plant(bug: PlantedBug) -> Iterator[None]:
    """Plant the bug while the block runs."""
    with ExitStack() as stack:
        for owner, name, replacement in bug.replacements:
            stack.enter_context(mock.patch.object(owner, name, replacement))
        yield


# -- The bugs -----------------------------------------------------------------------------------

_STATE_CLASS = MODULES["_state"].NodeState
_PROGRESS_CLASS = MODULES["_progress"].Progress
_restore = Disk.restore
_truncate_after = _STATE_CLASS.truncate_after
_sent = _PROGRESS_CLASS.sent


def _restore_without_vote(disk: Disk) -> Restored:
    restored = _restore(disk)
    state = restored.hard_state
    forgetful = HardState(term=state.term, vote=None, commit=state.commit)
    return msgspec.structs.replace(restored, hard_state=forgetful)


def _restore_without_term(disk: Disk) -> Restored:
    restored = _restore(disk)
    batches = disk.batches
    term = batches[-1].term if batches else restored.snapshot.term
    forgetful = HardState(term=term, vote=None, commit=restored.hard_state.commit)
    return msgspec.structs.replace(restored, hard_state=forgetful)


def _restore_without_tail(disk: Disk) -> Restored:
    """Drop the newest batch, as if a complete, synced tail were torn."""
    restored = _restore(disk)
    if disk.batches:
        last = disk.batches[-1].first_index - 1
        kept = [batch for batch in disk.batches if batch.last_index <= last]
        disk.log.drop_before(disk.log.last_index)
        disk.log.base_index = kept[0].first_index - 1 if kept else restored.snapshot.index
        for batch in kept:
            disk.log.put(batch)
    state = restored.hard_state
    commit = min(state.commit, max(disk.log.last_index, restored.snapshot.index))
    return msgspec.structs.replace(
        restored, hard_state=HardState(term=state.term, vote=state.vote, commit=commit)
    )


def _send_too_early(kind: type) -> Callable[[NodeState, str, Message], None]:
    """Send messages of a kind without waiting for the disk."""

    def send_after_write(state: NodeState, recipient: str, message: Message) -> None:
        if type(message) is kind:
            state.messages.append((recipient, message))
        else:
            state.messages_after_write.append((recipient, message))

    return send_after_write


def _truncate_after_a_short_append(
    state: NodeState, batches: tuple[Batch, ...]
) -> tuple[Batch, ...]:
    """Treat the end of the message as the end of the log."""
    for position, batch in enumerate(batches):
        if state.log.term_at(batch.first_index) != batch.term:
            return batches[position:]
    if batches and batches[-1].last_index < state.log.last_index:
        _truncate_unchecked(state, batches[-1].last_index)
    return ()


def _truncate_unchecked(state: NodeState, index: int) -> None:
    """Truncate without checking the commit index."""
    state.commit = min(state.commit, index)
    _truncate_after(state, index)


def _truncate_but_keep_the_membership(state: NodeState, index: int) -> None:
    configurations = list(state.configurations.after(index))
    _truncate_after(state, index)
    for position, configuration in configurations:
        state.configurations.append(position, configuration)
    state.refresh_configuration()


def _count_what_was_only_sent(progress: Progress, last_index: int, cost: int, tick: int) -> None:
    _sent(progress, last_index, cost, tick)
    progress.match = max(progress.match, progress.next_index - 1)


def _transfer_with_the_lease(state: NodeState, _: LeaderState, peer: str) -> None:
    message = TimeoutNow(cluster_id=state.cluster_id, sender=state.node_id, term=state.term)
    state.send(peer, message)


def _jumping_clock(process: Process) -> int:
    return process.wall_time_ms() * 1000


def _save_later_state(process: Process, life: int, meta: SnapshotMeta, data: bytes) -> None:
    """Describe one state and store another."""
    if life == process.life and process.alive:
        data = process.machine.snapshot()
        late = msgspec.structs.replace(meta, size_bytes=len(data))
        _snapshot_saved(process, life, late, data)


def _init_with_request_id_zero(
    state: NodeState,
    settings: Settings,
    restored: Restored,
    reader: LogReader,
    snapshots: SnapshotReader,
    draw: Callable[[int, int], int],
) -> None:
    _init(state, settings, restored, reader, snapshots, draw)
    state.next_request_id = 0


def _vote_without_time(state: NodeState, *, granted: bool) -> VoteReply:
    return msgspec.structs.replace(_vote_reply(state, granted=granted), time_ms=0)


def _sync_again(process: Process) -> None:
    """Trust a second sync, although the first has lost the pages."""
    lost = process.disk.pending[0]
    process.disk.lose_pending()
    process.raft.persisted(lost.write.index, lost.write.term)
    for waiting in lost.messages:
        process.send(*waiting)
    process.pump()


_init = _STATE_CLASS.__init__
_vote_reply: Callable[..., VoteReply] = vars(MODULES["_elections"])["_vote_reply"]
_snapshot_saved = Process._snapshot_saved  # noqa: SLF001 - replaced by a planted bug


def _never(*_: object) -> bool:
    return False


def _always(*_: object) -> bool:
    return True


def _nothing(*_: object) -> None:
    return None


def _voters_only(state: NodeState) -> bool:
    return state.node_id in state.voters


def _apply_what_is_durable(state: NodeState) -> int:
    return state.log.durable_index


def _bug(
    name: str, mistake: str, seed: int, given_away_by: tuple[str, ...], *replacements: Replacement
) -> PlantedBug:
    return PlantedBug(name, mistake, seed, given_away_by, replacements)


# Both append something of their term, so two leaders of one show in the logs too.
_TWO_LEADERS = ("election safety", "log matching")
# A committed entry is missing on the next leader, or is overwritten there.
_LOST = ("leader completeness", "state machine safety")
# An old value, or the time of an old leader.
_STALE = ("linearizability", "time never falls")

BUGS = (
    _bug(
        "vote-forgotten",
        "a restarted node has forgotten whom it voted for",
        403,
        _TWO_LEADERS,
        (Disk, "restore", _restore_without_vote),
    ),
    _bug(
        "term-forgotten",
        "a restarted node has forgotten a term without entries",
        35,
        _TWO_LEADERS,
        (Disk, "restore", _restore_without_term),
    ),
    _bug(
        "tail-forgotten",
        "a restarted node drops its newest, synced batch",
        0,
        _LOST,
        (Disk, "restore", _restore_without_tail),
    ),
    _bug(
        "double-vote",
        "a voter gives a second vote in one term",
        15,
        _TWO_LEADERS,
        (MODULES["_elections"], "has_free_vote", _always),
    ),
    _bug(
        "vote-for-short-logs",
        "a voter does not compare the logs",
        0,
        _LOST,
        (MODULES["_elections"], "is_up_to_date", _always),
    ),
    _bug(
        "half-is-a-majority",
        "half of the voters elect a leader",
        2,
        _TWO_LEADERS,
        (MODULES["_elections"], "majority_size", lambda voters: max(1, voters // 2)),
    ),
    _bug(
        "vote-before-fsync",
        "a vote is sent before it is durable",
        0,
        ("fsync before message",),
        (_STATE_CLASS, "send_after_write", _send_too_early(VoteReply)),
    ),
    _bug(
        "candidacy-before-fsync",
        "votes are asked for a log that is not durable",
        0,
        ("fsync before message",),
        (_STATE_CLASS, "send_after_write", _send_too_early(Vote)),
    ),
    _bug(
        "ack-before-fsync",
        "an append is acknowledged before it is durable",
        0,
        ("fsync before message",),
        (_STATE_CLASS, "send_after_write", _send_too_early(AppendReply)),
    ),
    _bug(
        "old-term-commit",
        "an entry of an older term is committed by counting",
        343,
        _LOST,
        (MODULES["_proposing"], "may_commit", _always),
    ),
    _bug(
        "sent-is-received",
        "the leader counts what it has sent as acknowledged",
        1,
        _LOST,
        (_PROGRESS_CLASS, "sent", _count_what_was_only_sent),
    ),
    _bug(
        "commit-unverified",
        "a follower commits entries that were not compared",
        13,
        ("state machine safety",),
        (
            MODULES["_follower"],
            "commit_limit",
            lambda state, message, _: min(message.commit, state.log.last_index),
        ),
    ),
    _bug(
        "cut-by-short-append",
        "a short or late append truncates what follows it",
        7,
        ("fsync before message", "commit never falls", "leader completeness"),
        (MODULES["_follower"], "_skip_present", _truncate_after_a_short_append),
    ),
    _bug(
        "applied-uncommitted",
        "entries are applied when they are durable",
        0,
        ("handed_out <= self.commit",),
        (MODULES["_output"], "_apply_limit", _apply_what_is_durable),
    ),
    _bug(
        "read-unconfirmed",
        "a leader answers reads without asking whether it still leads",
        10,
        _STALE,
        (MODULES["_read_index"], "majority_reached", max),
    ),
    _bug(
        "read-index-of-a-new-leader",
        "a new leader reads at a commit index it has not learned yet",
        6,
        ("linearizability",),
        (MODULES["_read_index"], "may_begin_round", lambda _, leading: bool(leading.reads_waiting)),
    ),
    _bug(
        "lease-on-a-jumping-clock",
        "the lease is measured by the wall clock",
        522,
        _STALE,
        (Process, "boot_time", _jumping_clock),
    ),
    _bug(
        "lease-kept-in-transfer",
        "a lease outlives a leader transfer",
        30,
        _STALE,
        (MODULES["_leader"], "send_timeout_now", _transfer_with_the_lease),
    ),
    _bug(
        "change-without-own-commit",
        "a new leader changes the membership before it has committed anything",
        201,
        _LOST,
        (MODULES["_conf_change"], "may_change", _always),
    ),
    _bug(
        "two-changes-at-once",
        "a change of the membership does not wait for the one before",
        93,
        _LOST,
        (MODULES["_conf_change"], "_is_settled", _always),
    ),
    _bug(
        "membership-not-undone",
        "a membership outlives the entry that made it",
        1,
        ("equal memberships", "liveness: the nodes do not converge"),
        (_STATE_CLASS, "truncate_after", _truncate_but_keep_the_membership),
    ),
    _bug(
        "snapshot-rewinds",
        "an old snapshot replaces newer state",
        62,
        ("self.applied <= handed_out",),
        (MODULES["_follower"], "is_obsolete", _never),
    ),
    _bug(
        "snapshot-of-another-moment",
        "a snapshot holds a later state than it says",
        1,
        ("state machine safety: snapshot",),
        (Process, "_snapshot_saved", _save_later_state),
    ),
    _bug(
        "removed-too-early",
        "a node does not campaign once its removal is appended",
        486,
        ("liveness: no leader",),
        (MODULES["_elections"], "may_campaign", _voters_only),
    ),
    _bug(
        "probe-not-repeated",
        "a lost probe is never sent again",
        2,
        ("liveness: the nodes do not converge",),
        (MODULES["_sending"], "send_empty_append", _nothing),
        (MODULES["_leader"], "send_empty_append", _nothing),
    ),
    _bug(
        "answer-of-a-former-life",
        "read index request ids start at 0 after every restart",
        972,
        _STALE,
        (_STATE_CLASS, "__init__", _init_with_request_id_zero),
    ),
    _bug(
        "vote-without-time",
        "a vote does not carry the latest time that the voter knows",
        119,
        ("time never falls",),
        (MODULES["_elections"], "_vote_reply", _vote_without_time),
    ),
    _bug(
        "sync-again",
        "a failed sync is tried again, and its success believed",
        14,
        ("fsync before message",),
        (Process, "sync_failed", _sync_again),
    ),
    _bug(
        "semantics-unspoken",
        "a node applies entries past a state machine version that it does not support",
        478,
        ("unspoken semantics",),
        (_STATE_CLASS, "semantics_barrier", None),
    ),
    _bug(
        "rollback-unnoticed",
        "a leader takes every rejection of an acknowledged entry for a stale one",
        83,
        ("liveness: the nodes do not converge",),
        (MODULES["_leader"], "_proves_loss", _never),
    ),
)


def find(bug: PlantedBug, *, seconds_max: float) -> tuple[int, float, str] | None:
    """Plant `bug`, and simulate seeds from 0 on until one exposes it.

    Return that seed, the seconds spent and the result of `bug.evidence`, or None after
    `seconds_max`. Both times are CPU time, so that other load does not count.
    """
    begin = time.process_time()
    with plant(bug):
        seed = 0
        while time.process_time() - begin < seconds_max:
            try:
                simulate(SimulationOptions.draw(seed))
            except Exception as error:  # noqa: BLE001 - its evidence decides
                evidence = bug.evidence(error)
                if evidence is not None:
                    return seed, time.process_time() - begin, evidence
            seed += 1
    return None


def main() -> int:
    """Search for all bugs; print for each the seed and the check that found it."""
    missed = 0
    for bug in BUGS:
        found = find(bug, seconds_max=120)
        if found is None:
            missed += 1
            sys.stdout.write(f"| {bug.name} | {bug.mistake} | not found | | |\n")
        else:
            seed, seconds, evidence = found
            row = f"| {bug.name} | {bug.mistake} | {seed} | {seconds:.1f} s | {evidence} |\n"
            sys.stdout.write(row)
        sys.stdout.flush()
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
