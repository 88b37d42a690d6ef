"""The audit log: its events, its file, and its verification at a start."""

import hashlib
import json
import re
import resource
import time
from operator import itemgetter
from uuid import UUID

import pytest

from support.processes import eventually
from vaylix_protocol import Auth, Metadata, Ping

# Requests, and of their events the type, the opcode, the error code and the details. PING has no
# event: its row holds the second event of the request before.
EVENTS = """
auth ed wrong           => auth AUTH SRV-008 result=error username=ed
create user ed password x => rbac_create_user CREATE_USER SRV-032 result=error target_user=ed
create user ed password P => rbac_create_user CREATE_USER - result=ok target_user=ed
create user ed password P => rbac_create_user CREATE_USER SRV-019 result=error target_user=ed
alter user ed password P => rbac_alter_user_password ALTER_USER_PASSWORD - result=ok target_user=ed
create role crew         => rbac_create_role CREATE_ROLE - result=ok role=crew
grant role crew to ed   => rbac_grant_role GRANT_ROLE - result=ok role=crew target_user=ed
revoke role crew from ed => rbac_revoke_role REVOKE_ROLE - result=ok role=crew target_user=ed
grant permission read on a* to crew => rbac_grant_permission GRANT_PERMISSION - \
pattern=a* permission=read result=ok role=crew
revoke permission fly from crew => rbac_revoke_permission REVOKE_PERMISSION SRV-018 \
pattern=* permission=fly result=error role=crew
drop role crew           => rbac_drop_role DROP_ROLE - result=ok role=crew
drop user ed            => rbac_drop_user DROP_USER - result=ok target_user=ed
maintenance on           => command MAINTENANCE_ON -
ping                     => maintenance_mode RUNTIME - enabled=true
maintenance off          => command MAINTENANCE_OFF -
ping                     => maintenance_mode RUNTIME - enabled=false
"""
PASSWORD = "correct horse 1"
# The test vector of the format, with its fields in their order.
FIRST = {
    "audit_version": 1,
    "sequence": 1,
    "previous_hash": "0" * 64,
    "event_hash": "9b9041b5cd17bd40a0ffce81b25c0d6b3965a51e8a377a605da5e7895fc8254c",
    "hash_algorithm": "sha256",
    "timestamp_ms": 1_700_000_000_000,
    "connection_id": 0,
    "peer": None,
    "username": None,
    "request_id": "00000000-0000-0000-0000-000000000000",
    "opcode": "RUNTIME",
    "status": "ok",
    "error_code": None,
    "latency_ms": 0,
    "event_type": "maintenance_mode",
    "details": {"enabled": "true"},
}
SECOND = FIRST | {
    "sequence": 2,
    "previous_hash": FIRST["event_hash"],
    "event_hash": "3c704952fa8d8a7b18ddbb9b1f8d0d06c7c089931256b6a8be94a638b0648e55",
    "timestamp_ms": 1_700_000_000_500,
    "connection_id": 7,
    "peer": "127.0.0.1:50123",
    "request_id": "018bcfe5-6800-7000-8000-000000000001",
    "opcode": "AUTH",
    "status": "error",
    "error_code": "SRV-008",
    "latency_ms": 41,
    "event_type": "auth",
    "details": {"result": "error", "username": 'zoë "q"\t'},
}


def compact(event):
    return json.dumps(event, separators=(",", ":"), ensure_ascii=False).encode()


def verified(lines, previous=None):
    """Return the events of lines that have exactly the format, and continue the chain."""
    events = [previous or {"sequence": 0, "event_hash": "0" * 64}]
    for line in lines:
        event = json.loads(line)
        assert (list(event), compact(event) + b"\n") == (list(FIRST), line)
        assert list(event["details"]) == sorted(event["details"])
        assert (event["audit_version"], event["hash_algorithm"]) == (1, "sha256")
        assert event["sequence"] == events[-1]["sequence"] + 1
        assert event["previous_hash"] == events[-1]["event_hash"]
        hashed = {name: value for name, value in event.items() if name != "event_hash"}
        assert event["event_hash"] == hashlib.sha256(compact(hashed)).hexdigest()
        events.append(event)
    return events[1:]


def events_behind(client, marker, count):
    """Return the events behind that of the unlocked user `marker`, once there are so many."""
    end = time.monotonic() + 30
    while True:
        shown = client.entries(f"show audit count {count + 10}")
        events = [json.loads(text) for text in shown.values()]
        names = [event["details"].get("target_user") for event in events]
        if marker in names and len(events) - names.index(marker) > count:
            return events[names.index(marker) + 1 :]
        assert time.monotonic() < end, events
        time.sleep(0.05)


@pytest.mark.medium
def test_requests_leave_the_events_of_the_table(admin):
    admin.say("unlock user marker")
    rows = [tuple(map(str.strip, row.split("=>"))) for row in EVENTS.strip().splitlines()]
    for line, _ in rows:
        admin.say(line.replace(" P", f' "{PASSWORD}"'))
    admin.say("set k " + "x" * 300_000)
    admin.say("get k")
    found = events_behind(admin, "marker", len(rows) + 1)
    assert PASSWORD not in str(found)
    shown = []
    for event in found:
        details = " ".join(f"{name}={value}" for name, value in event["details"].items())
        what = event["event_type"], event["opcode"], event["error_code"] or "-", details
        shown.append(" ".join(what).strip())
    assert shown == [*(expected for _, expected in rows), "command SET SRV-013"]
    for name in ("connection_id", "peer", "username", "request_id", "status", "latency_ms"):
        assert found[-2][name] == FIRST[name]
    assert found[0]["connection_id"] > 0
    assert found[0]["username"] == "vaylix"


@pytest.mark.medium
def test_every_command_is_recorded_on_demand_in_a_chain_of_hashes(start, tmp_path):
    path = tmp_path / "new" / "events"
    node = start("--audit-commands", f"--audit-log-path={path}", "--slow-command-threshold-ms=1")
    name = 'zoë "q"\t\\/\x1f\x7f'
    with node.connect() as client:
        client.ask(Auth(name, "secret"))
        for line in ("get k", "auth vaylix vaylix", "get k", "set k secret", "incr k"):
            client.say(line)
        slow_count = int(client.entries("metrics")["vaylix.server.command.slow.count"])
        with pytest.raises(ConnectionError):
            client.ask(Ping(bytes(1_048_576)))
    assert node.process.stop() == 0
    assert b"secret" not in path.read_bytes()
    events = verified(path.read_bytes().splitlines(keepends=True))
    fields = itemgetter("event_type", "opcode", "status", "error_code", "username")
    slow = [event for event in events if event["event_type"] == "slow_command"]
    assert [(UUID(e["request_id"]).int, *fields(e)) for e in events if e not in slow] == [
        (1, "command", "AUTH", "error", "SRV-008", None),
        (1, "auth", "AUTH", "error", "SRV-008", None),
        (2, "command", "GET", "error", "SRV-007", None),
        (3, "command", "AUTH", "ok", None, "vaylix"),
        (3, "auth", "AUTH", "ok", None, "vaylix"),
        (4, "command", "GET", "not_found", None, "vaylix"),
        (5, "command", "SET", "ok", None, "vaylix"),
        (6, "command", "INCR", "error", "ENG-015", "vaylix"),
        (7, "command", "METRICS", "ok", None, "vaylix"),
    ]
    # A login takes more than a millisecond anywhere.
    assert [event["details"] for event in events[:3]] == [
        {},
        {"result": "error", "username": name},
        {"latency_ms": str(events[2]["latency_ms"]), "opcode": "AUTH", "threshold_ms": "1"},
    ]
    assert {event["error_code"] for event in slow} == {None}
    assert sum(event["opcode"] != "METRICS" for event in slow) == slow_count
    for event in events:
        assert event["connection_id"] == 1
        assert re.fullmatch(r"127\.0\.0\.1:\d+", event["peer"])
        assert abs(event["timestamp_ms"] / 1000 - time.time()) < 120


@pytest.mark.long
@pytest.mark.parametrize("end", [b"", b'\n{"audit_version":1,"seq'], ids=["no newline", "torn"])
def test_a_log_of_another_writer_is_repaired_and_continued(start, tmp_path, end):
    # Order, spaces, unknown fields and absent nulls are no part of the hash.
    loose = {name: value for name, value in sorted(FIRST.items()) if value is not None}
    path = tmp_path / "events"
    path.write_bytes(json.dumps(loose | {"more": 1}).encode() + b"\r\n" + compact(SECOND) + end)
    node = start(f"--audit-log-path={path}")
    node.login().close()
    assert node.process.stop() == 0
    second, *new = verified(path.read_bytes().splitlines(keepends=True)[1:], FIRST)
    assert second == SECOND
    assert "auth" in [event["event_type"] for event in new]
    assert any("[WARN] [server.audit]" in line for line in node.process.lines)


# In the order of the checks, so each line may have the later faults, too.
FAULTS = [
    ("latency_ms", "long", ".*latency_ms"),
    ("audit_version", 2, "unsupported audit version 2"),
    ("hash_algorithm", "md5", "unsupported hash algorithm md5"),
    ("sequence", 3, "expected sequence 2, found 3"),
    ("previous_hash", "1" * 64, "previous hash mismatch"),
    ("status", "ok", "event hash mismatch"),
]
BROKEN = "SRV-028.*: line 2: "
REFUSED = {"blank": (b"", BROKEN + "empty audit log line"), "no text": (b"\xff", "SRV-004")} | {
    field: (compact(SECOND | {name: value for name, value, _ in FAULTS[first:]}), BROKEN + reason)
    for first, (field, _, reason) in enumerate(FAULTS)
}


@pytest.mark.long
@pytest.mark.parametrize("fault", REFUSED)
def test_a_start_refuses_a_changed_log_with_line_and_reason(refused, tmp_path, fault):
    line, message = REFUSED[fault]
    path, text = tmp_path / "events", b"\n".join([compact(FIRST), line, compact(SECOND), b""])
    path.write_bytes(text)
    assert re.search(message, refused(tmp_path / "data", f"--audit-log-path={path}"))
    assert path.read_bytes() == text


@pytest.mark.medium
def test_a_pipeline_is_recorded_in_order_and_refused_metadata_not_at_all(start, tmp_path):
    path = tmp_path / "events"
    node = start("--audit-commands", f"--audit-log-path={path}", "--slow-command-threshold-ms=0")
    with node.connect() as client:
        client.ask_all([Auth("vaylix", "vaylix"), Ping()])
        client.say("multi")
        assert client.ask_with(Metadata(deadline_ms=0), Auth("a", "b")).code == "TRN-016"
        assert client.ask_with(Metadata(sequence=1), Ping()).code == "TRN-018"
    assert node.process.stop() == 0
    events = verified(path.read_bytes().splitlines(keepends=True))
    assert [event["opcode"] for event in events] == ["AUTH", "AUTH", "PING", "MULTI"]


@pytest.mark.long
def test_a_disk_that_fills_up_inside_a_line_costs_no_event(start, tmp_path):
    def wait_for(status):
        eventually(lambda: client.entries("health")["status"] == status)

    path = tmp_path / "events"
    node = start(f"--audit-log-path={path}", "--slow-command-threshold-ms=0")
    names = [f"u{number}" for number in range(20)]
    with node.login() as client:
        # The kernel takes what fits and then refuses, as on a full disk.
        limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, (3000, limits[1]))
        for name in names:
            client.say(f"unlock user {name}")
        wait_for("degraded")
        assert "audit_failed" in client.entries("health")["reason"]
        assert client.say("auth vaylix vaylix") == "OK"
        resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, limits)
        wait_for("ready")
    assert node.process.stop() == 0
    events = verified(path.read_bytes().splitlines(keepends=True))
    assert [event["details"].get("target_user") for event in events] == [None, *names, None]
