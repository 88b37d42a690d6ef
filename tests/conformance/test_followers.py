"""What a node of a cluster refuses, reports about itself, and records, by its role."""

import json
import signal

import pytest

from support.processes import eventually
from vaylix_server.testing import free_ports

pytestmark = pytest.mark.long

FLAGS = (
    # The followers of 0.9 behave so.
    "--follower-mode=redirect",
    "--replication-password=secret",
    "--replication-heartbeat-interval-ms=100",
    "--replication-election-timeout-min-ms=500",
    "--replication-election-timeout-max-ms=800",
    "--replication-stale-after-seconds=1",
)
LONG_TIMEOUTS = ("min-ms=500000", "max-ms=600000")
DUMP = '{"version":2,"created_at_ms":1,"source_engine_version":3,"source_sequence":1,"entries":[]}'
WRITES = f"""
set k 1; setnx k 1; getdel k; getex k persist; getex k ex 1; mset k 1; del k; incr k; decr k;
expire k 1; persist k; rename k l; renamenx k l; clear; restore {json.dumps(DUMP)};
restore from own.json; create user u password twelve-bytes-1; alter user u password twelve-bytes-1;
drop user u; create role r; drop role r; grant role r to u; revoke role r from u;
grant permission read to r; revoke permission read from r; cluster remove a;
restore from missing.json; restore nonsense
"""
SERVED = f"""
ping; get k; getex k; exists k; ttl k; mget k; scan 0; dbsize; count; list; info; metrics;
metrics prom; backup; backup to own.json; backup verify from own.json; restore check from own.json;
backup verify {json.dumps(DUMP)}; restore check {json.dumps(DUMP)}; show users; show roles;
show grants; show grants for user vaylix; show grants for role admin; whoami; health; show cluster;
show replication; maintenance status; maintenance on; maintenance off; save; snapshot;
multi; get k; exec
"""


def wait_for(client, line, **expected):
    eventually(lambda: expected.items() <= client.entries(line).items())


def runtime_events(node):
    assert node.process.stop() == 0
    events = map(json.loads, (node.data / "audit.log").read_bytes().splitlines())
    return [(each["event_type"], each["details"]) for each in events if each["opcode"] == "RUNTIME"]


def check_commands(follower):
    for line in SERVED.split(";"):
        assert not follower.say(line.strip()).startswith(("SRV-", "ENG-")), line
    for line in WRITES.split(";"):
        assert follower.say(line.strip()) == "SRV-037", line
    follower.check("""
        multi   => OK
        set k 1 => QUEUED
        exec    => SRV-037
        discard => OK
    """)


def check_reports(leader, follower, address):
    members = [f"member.{name}.{field}" for name in "ab" for field in ("advertise_addr", "voter")]
    lags = [f"follower.b.{name}" for name in ("applied_sequence", "lag_entries", "lag_ms", "stale")]
    fields = ("reachable", "state", "lag_entries", "last_contact_ms", "version")
    states = [f"member.{name}.{field}" for name in "ab" for field in fields]
    view = ["seen_by", "failure_tolerance", *states, "warning"]
    assert list(leader.entries("show cluster"))[12:] == [
        *members,
        "cluster_secret",
        "cluster_secret_awaits",
        *view,
    ]
    assert list(leader.entries("show replication"))[21:] == lags + members + view
    assert list(follower.entries("health"))[4:6] == ["maintenance_mode", "follower_phase"]
    info = follower.entries("info")
    assert info["server.mode"] == "primary-replica"
    names = ("role", "node_id", "leader_node_id", "upstream")
    assert [info[f"replication.{name}"] for name in names] == ["follower", "b", "a", address]


def test_a_follower_from_its_start_to_the_loss_of_its_leader(start):
    ports = free_ports(2)
    a, b = (f"127.0.0.1:{port}" for port in ports)
    second = start(
        *(*FLAGS, f"--port={ports[1]}", "--node-id=b", "--replication-role=follower"),
        *(f"--replication-advertise-addr={b}", f"--replication-upstream={a}"),
    )
    waiting = {"status": "degraded", "ready": "false", "reason": "awaiting_leader"}
    ready = {"status": "ready", "ready": "true", "reason": "none"}
    with second.login() as follower:
        wait_for(follower, "health", **waiting, role="follower", follower_phase="bootstrap")
    first = start(*FLAGS, f"--port={ports[0]}", "--node-id=a", f"--cluster-peers=a@{a}")
    with first.login() as leader, second.login() as follower:
        wait_for(leader, "health", **ready, role="leader")
        wait_for(follower, "health", **ready, follower_phase="streaming")
        # Roles are replicated, during maintenance, too.
        assert follower.say("maintenance on") == leader.say("create role everywhere") == "OK"
        wait_for(follower, "show roles", everywhere="")
        assert follower.say("set k 1") == "SRV-033"
        assert follower.say("maintenance off") == "OK"
        check_commands(follower)
        assert follower.say(f"cluster join c {b}") == "SRV-037"
        check_reports(leader, follower, a)
        assert follower.say("pause replication") == "OK"
        wait_for(follower, "health", reason="replication_paused", follower_phase="paused")
        assert follower.say("resume replication") == "OK"
        wait_for(follower, "health", **ready)
        elected = {"node_id": "a", "term": leader.entries("show cluster")["current_term"]}
        leader.close()
        events = [event for event in runtime_events(first) if event[0] != "peer_admission"]
        assert events == [("leader_elected", elected | {"votes": "1"})]
        wait_for(
            follower, "health", **waiting | {"reason": "replication_stale"}, follower_phase="stale"
        )
    pauses = [("replication_pause", {"paused": paused}) for paused in ("true", "false")]
    assert runtime_events(second)[-2:] == pauses


def test_a_voter_stands_for_election_when_it_is_left_alone(start):
    ports = dict(zip("ab", free_ports(2), strict=True))
    peers = ",".join(f"{name}@127.0.0.1:{port}" for name, port in ports.items())
    flags = (*FLAGS, f"--cluster-peers={peers}")
    first = start(*flags, "--node-id=a", f"--port={ports['a']}", "--replication-role=leader")
    second = start(*flags, "--node-id=b", f"--port={ports['b']}")
    with second.login() as client:
        wait_for(client, "health", ready="true")
        first.process.kill()
        wait_for(client, "health", ready="false", reason="election_in_progress", role="candidate")
        assert client.say("set k 1") == "SRV-037"
    second.process.kill()


def test_a_leader_that_sees_a_higher_term_awaits_the_next_one(start, request):
    ports = dict(zip("abc", free_ports(3), strict=True))
    peers = ",".join(f"{name}@127.0.0.1:{port}" for name, port in ports.items())
    # With these a node neither stands for election nor gives up its lead.
    passive = [*FLAGS[:2], *(f"--replication-election-timeout-{end}" for end in LONG_TIMEOUTS)]

    def member(name, *flags, data=None):
        own = (f"--node-id={name}", f"--port={ports[name]}", f"--cluster-peers={peers}")
        return start(*own, *flags, data=data)

    old = member("a", *passive)
    # A stop would wait for a successor.
    request.addfinalizer(old.process.kill)
    others = {name: member(name, *FLAGS) for name in "bc"}
    with old.login() as client:
        wait_for(client, "health", ready="true")
        client.say("maintenance on")
        eventually(lambda: client.say("promote follower") == "OK")
        wait_for(client, "health", ready="true", role="leader")
        term = int(client.entries("show cluster")["current_term"])
        # The others hold an election of which it hears nothing: they need new connections to it.
        for node in others.values():
            node.process.kill()
        old.process.signal(signal.SIGSTOP)
        others = {name: member(name, *FLAGS, data=node.data) for name, node in others.items()}
        with others["b"].login() as voter:
            wait_for(voter, "health", ready="true")
        for node in others.values():
            node.process.kill()
        member("b", *passive, data=others["b"].data)
        old.process.signal(signal.SIGCONT)
        waiting = {"status": "degraded", "ready": "false", "reason": "awaiting_leader"}
        wait_for(client, "health", **waiting, role="follower")
        assert int(client.entries("show cluster")["current_term"]) > term
