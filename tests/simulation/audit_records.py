"""Each answered login and administrative command has its record in the audit log of its node.

The exceptions are those of audit.md. A kill loses the events that are not written yet, a power cut
also those that are not synced, and both lose the events that wait for a failing disk. In each case
the lost events are the last ones of their process. Repeated logins and refusals are only counted.
"""

import json
from collections import defaultdict
from dataclasses import dataclass
from enum import IntEnum
from functools import cache, partial
from math import inf
from pathlib import Path

import vaylix_protocol as vtp
from simulation.rules import ViolationError, expect, fail_scenario, require
from simulation.world.loop import clock_offsets, current_process, loop, unix_time
from vaylix_server.telemetry.sampling import RECORDS_MAX, RECORDS_PER_KIND_MAX

RULE = "each login and administrative change has its audit record"
# The event of each command, also of a refused one.
_EVENTS = {
    vtp.Auth: "auth",
    vtp.CreateUser: "rbac_create_user",
    vtp.AlterUserPassword: "rbac_alter_user_password",
    vtp.DropUser: "rbac_drop_user",
    vtp.CreateRole: "rbac_create_role",
    vtp.DropRole: "rbac_drop_role",
    vtp.GrantRole: "rbac_grant_role",
    vtp.RevokeRole: "rbac_revoke_role",
    vtp.GrantPermission: "rbac_grant_permission",
    vtp.RevokePermission: "rbac_revoke_permission",
    vtp.UnlockUser: "auth_unlock",
    vtp.CloseClient: "client_close",
    vtp.ClusterJoin: "cluster_join",
    vtp.ClusterRemove: "cluster_remove",
    vtp.ClusterMaintenanceOn: "cluster_maintenance_on",
    vtp.ClusterMaintenanceOff: "cluster_maintenance_off",
}
# These get a record `command`. Their failures may only be counted.
_ON_ALL_KEYS = (vtp.Backup, vtp.BackupTo, vtp.Restore, vtp.RestoreFrom, vtp.Clear)
# The server records the new mode as an event of its own, which names no connection.
_MODES = {
    vtp.MaintenanceOn: ("maintenance_mode", {"enabled": "true"}),
    vtp.MaintenanceOnFor: ("maintenance_mode", {"enabled": "true"}),
    vtp.MaintenanceOff: ("maintenance_mode", {"enabled": "false"}),
}


class _Stage(IntEnum):
    QUEUED, WRITTEN, SYNCED = range(3)


# The seconds after which an event has reached each stage. A stage has two timers, since a frozen
# process finds the first one expired when it goes on, and still needs time for its work.
_TIMERS = ((0.1, _Stage.QUEUED), (0.1, _Stage.WRITTEN), (0.9, _Stage.WRITTEN), (0.2, _Stage.SYNCED))


@dataclass
class _Event:
    kind: str
    peer: str | None
    # Other fields of the record, and of its details.
    fields: dict
    sent_at: float
    answered_at: float
    # The first and the last possible time on the clock of the server.
    times_ms: tuple
    # All offsets that this clock has had at the events of the process.
    offsets: set
    stage: _Stage = _Stage.QUEUED

    def matches_in(self, records):
        first_ms, last_ms = self.times_ms
        return [
            each
            for each in records.get((self.kind, self.peer), ())
            if first_ms <= each["timestamp_ms"] <= last_ms and self.fields.items() <= each.items()
        ]

    def may_be_counted(self, records):
        """Return whether the records of the period were used up, for its host or in all."""
        if self.kind != "auth" and self.fields.get("error_code") is None:
            return False
        host = self.peer.rpartition(":")[0]
        # The period is monotonic, so its records may have the times of a clock that was wrong.
        periods = [(self.sent_at + by - 61, self.answered_at + by + 0.001) for by in self.offsets]
        recent = [
            each
            for listed in records.values()
            for each in listed
            if any(first <= each["timestamp_ms"] / 1000 <= last for first, last in periods)
        ]
        count = sum(
            each["event_type"] == self.kind
            and each["peer"].startswith(f"{host}:")
            and self.fields.items() <= each.items()
            for each in recent
        )
        return count >= (RECORDS_PER_KIND_MAX if len(recent) < RECORDS_MAX else 1)


# By the process of the server.
_events = defaultdict(list)
_offsets = defaultdict(set)
_with_failing_disk, _with_complete_stop = set(), set()


class Request:
    """A request that is about to be sent on a connection."""

    def __init__(self, transport):
        self._context = transport.other.context
        self._process = self._context[current_process]
        self._peer = "{}:{}".format(*transport.get_extra_info("sockname"))
        self._sent_at, self._first_offset = unix_time(), self._clock_offset()

    def note_login(self, user):
        self._note("auth", self._peer, {"error_code": None, "username": user})

    def note_reply(self, command, reply):
        kind = type(command)
        code = str(reply.code) if isinstance(reply, vtp.ErrorReply) else None
        if kind is vtp.Auth and code is None:
            self.note_login(command.username)
        elif kind in _EVENTS:
            self._note(_EVENTS[kind], self._peer, {"error_code": code})
        elif kind in _ON_ALL_KEYS and code is None:
            self._note("command", self._peer, {"error_code": None, "opcode": kind.opcode.name})
        elif kind in _MODES and code is None:
            event, details = _MODES[kind]
            self._note(event, None, details)

    def _note(self, kind, peer, fields):
        process = self._process
        # The clock of the server may have been corrected or set meanwhile.
        offsets, now = (self._first_offset, 0, self._clock_offset()), unix_time()
        times_ms = 1000 * (self._sent_at + min(offsets)) - 1, 1000 * (now + max(offsets)) + 1
        _offsets[process].update(offsets)
        event = _Event(kind, peer, fields, self._sent_at, now, times_ms, _offsets[process])
        if process not in _events and process.exit_code is None:
            process.resources[RULE] = partial(_on_exit, process)
        _events[process].append(event)
        self._advance(event, _Stage.QUEUED, _TIMERS)

    def _advance(self, event, stage, timers):
        """The timers belong to the server, so they stand still with it, and end with it."""
        if _has_sound_disk(self._process):
            event.stage = stage
            if timers:
                (seconds, stage), *later = timers
                loop.call_later(seconds, self._advance, event, stage, later, context=self._context)

    def _clock_offset(self):
        return clock_offsets.get(self._process.host, 0)


def note_failing_disk(process):
    """For a slow or failing disk that `had_disk_fault` does not show."""
    _with_failing_disk.add(process)


def note_complete_stop(process):
    """Its disk has worked throughout its stop, so an earlier fault excuses no loss."""
    _with_complete_stop.add(process)


def check_running(node, answered_before):
    """The faults of the disks have ended, so the events that have waited must be written, too."""
    events = [each for each in _events.get(node.process, ()) if each.answered_at < answered_before]
    records = _read(node.directory)
    missing = [
        each for each in events if not (each.matches_in(records) or each.may_be_counted(records))
    ]
    expect(not missing, RULE, node, len(missing), "are missing:", missing[:2])


def check_stopped():
    """All processes have ended, and the power was cut."""
    records = {volume: _read(volume) for volume in {process.volume for process in _events}}
    for process in _events:
        _require_records(process, records[process.volume], _Stage.SYNCED)


def _on_exit(process):
    del process.resources[RULE]
    try:
        _require_records(process, _read(process.volume), _Stage.WRITTEN)
    except ViolationError as error:
        fail_scenario(error)


def _require_records(process, records, stage):
    """Require the events that have reached the stage, and those that precede a recorded one."""
    absent, claimed, last_sent_at = [], set(), -inf
    for event in _events[process]:
        matches = event.matches_in(records)
        if not matches:
            absent += [] if event.may_be_counted(records) else [event]
        # With a wrong clock, a lost event can also match the record of an earlier one.
        elif own := next((each for each in matches if id(each) not in claimed), None):
            claimed.add(id(own))
            last_sent_at = max(last_sent_at, event.sent_at)
    has_stopped_cleanly = process.exit_code == 0 and _has_sound_disk(process)
    has_stopped_cleanly |= process in _with_complete_stop
    lost = [
        each
        for each in absent
        if has_stopped_cleanly or each.stage >= stage or each.answered_at < last_sent_at
    ]
    require(not lost, RULE, process.name, len(lost), "are lost:", lost[:2])


def _has_sound_disk(process):
    return not process.had_disk_fault and process not in _with_failing_disk


def _read(directory):
    """Return the records of all files by their event type and peer."""
    records = defaultdict(list)
    for path in Path(directory).glob("audit*.log"):
        for record in filter(None, map(_parse, path.read_bytes().splitlines())):
            records[record["event_type"], record["peer"]].append(record)
    return records


@cache
def _parse(line):
    """Return a record with its details as fields, or None for the half line that a kill leaves."""
    try:
        record = json.loads(line)
    except ValueError:
        return None
    return record["details"] | record
