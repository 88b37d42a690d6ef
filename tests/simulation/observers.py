"""Wraps a few methods of the product, to see events that no command shows. Changes no result.

A vote that is forgotten elects two leaders only in a rare race. So each start is compared with the
last vote that was sent from its directory.
"""

import re
from collections import defaultdict
from contextvars import Context
from dataclasses import dataclass

from simulation import audit_records, log_time, resets
from simulation.handovers import handovers
from simulation.reached import State, reach
from simulation.rules import ViolationError, fail_scenario
from simulation.world.disk_faults import DiskFaults
from simulation.world.loop import current_process
from simulation.world.programs import ServerProcess
from vaylix_client._connection.feeds import Feed
from vaylix_node.internal.network.peers import Peers
from vaylix_node.internal.raft.clock import ClusterClock
from vaylix_node.internal.raft.driver import Driver
from vaylix_node.internal.raft.log import ReplicationLog
from vaylix_replication import RaftNode, _elections
from vaylix_replication.messages import TimeoutNow, Vote, VoteReply
from vaylix_server.state.history import History
from vaylix_server.state.machine import StateMachine
from vaylix_server.streams.hub import Hub
from vaylix_server.write.write_path import WritePath

_BUG = re.compile(r"\b(Assertion|Attribute|Index|Key|Type)Error\b")


@dataclass
class _LastVote:
    term: int = 0
    candidate: str | None = None


# By cluster and data directory.
_votes = defaultdict(_LastVote)
# By process. An action sets a function, which is called once, before a leader logs such a change.
before_member_change = {}


def install():
    _observe(Peers, "send", _on_send)
    _observe(RaftNode, "__init__", _on_start)
    _observe(ReplicationLog, "write", _on_write)
    _observe(StateMachine, "replace_with", _on_snapshot)
    _observe(WritePath, "replace_state", _on_replaced_state)
    _observe(Driver, "change_members", _on_member_change)
    _observe(Driver, "join", handovers.on_join)
    _observe(Driver, "transfer_to", handovers.on_transfer)
    _observe(ServerProcess, "write", handovers.on_log_line)
    _observe(ClusterClock, "lead", log_time.on_new_leader)
    _observe(ServerProcess, "write", _on_log_line)
    _observe(DiskFaults, "before", _on_file_operation)
    _observe(_elections, "is_up_to_date", _on_candidate)
    _observe(History, "__init__", resets.on_restart)
    _observe(History, "seal", resets.on_growth)
    _observe(Hub, "_fall_behind", lambda *_: reach(State.FOLLOWER_FALLS_BEHIND))
    _observe(Feed, "_end_update", _on_update)


def _observe(owner, name, observer):
    original = getattr(owner, name)

    def observed(*arguments, **options):
        observer(*arguments)
        return original(*arguments, **options)

    observed.__wrapped__ = original
    setattr(owner, name, observed)


def _on_send(_peers, messages):
    for recipient, message in messages:
        if type(message) is Vote:
            _on_vote(message, message.sender)
            handovers.on_vote_request(message)
        elif type(message) is TimeoutNow:
            handovers.on_timeout_now(message, recipient)
        elif type(message) is VoteReply and message.granted:
            _on_vote(message, recipient)


def _on_vote(message, candidate):
    process = current_process.get()
    last = _votes[message.cluster_id, process.volume]
    _require_successor(last, message.term, candidate, "a node votes once in a term")
    last.term, last.candidate = message.term, candidate
    process.on_vote(candidate)


def _on_start(_node, settings, restored):
    last, stored = _votes[settings.cluster_id, current_process.get().volume], restored.hard_state
    _require_successor(last, stored.term, stored.vote, "a node remembers its vote")


def _require_successor(last, term, candidate, rule):
    if term <= last.term and (term, candidate) != (last.term, last.candidate):
        fail_scenario(
            ViolationError(rule, current_process.get().name, term, candidate, "after", last)
        )


def _on_file_operation(faults, process, _operation, path, _tear):
    if faults.is_active and path.startswith(f"{process.volume}/audit"):
        audit_records.note_failing_disk(process)


def _on_log_line(process, text):
    """A server survives a bug in a request or a task, and the next attempt may hide it."""
    if process.exit_code is None and _BUG.search(text):
        fail_scenario(ViolationError("no server logs the exception of a bug", process.name, text))


def _on_write(log, *writes):
    for write in writes:
        if write.truncate_after is not None:
            reach(State.LOG_TRUNCATED, when=write.truncate_after < log.last_index)


def _on_member_change(_driver, _change):
    if callback := before_member_change.pop(current_process.get(), None):
        # Its timers must outlast the server.
        Context().run(callback)


def _on_replaced_state(write_path, _state):
    reach(State.SNAPSHOT_OVER_WAITING_WRITE, when=write_path._has_waiting_runs)


def _on_candidate(state, message):
    reach(State.OUTDATED_CANDIDATE, when=message.last_index < state.log.last_index)


def _on_update(feed, changes, revision):
    reach(State.CHANGE_DURING_LISTING, when=feed._listing is not None and changes and revision)


def _on_snapshot(old, new):
    resets.on_restart()
    if not old.keyspace.table.entry_count:
        return
    current_process.get().has_installed_snapshot = True
    was_on, is_on = (each.maintenance_reason is not None for each in (old, new))
    reach(State.SNAPSHOT_OVER_DATA)
    reach(State.SNAPSHOT_BEGINS_MAINTENANCE, when=is_on and not was_on)
    reach(State.SNAPSHOT_ENDS_MAINTENANCE, when=was_on and not is_on)
    reach(State.SNAPSHOT_RAISES_VERSION, when=new.semantics_version > old.semantics_version)
    has_new_secret = new.access.cluster_secret != old.access.cluster_secret
    reach(State.SNAPSHOT_CHANGES_SECRET, when=has_new_secret)
