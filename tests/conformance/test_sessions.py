"""Connections, the checks of a request in their order, and transactions."""

import json
import time

import pytest

from support.processes import eventually
from vaylix_protocol import Get, Metadata, Multi, Ok, Ping, Queued, Set, Value

LONG_KEY = "k" * 1025


def counted(client, *names):
    metrics = client.entries("metrics")
    return [int(metrics[f"vaylix.server.{name}.count"]) for name in names]


@pytest.mark.medium
def test_a_full_server_says_so_and_the_idle_timeout_frees_a_slot(start):
    node = start("--disable-auth", "--max-connections=1", "--idle-timeout-seconds=1")
    with node.connect() as client:
        with pytest.raises(ConnectionError, match="SRV-003"):
            node.connect()
        began = time.monotonic()
        assert "1" in client.entries("show clients")
        # Half a request is no request.
        client.send_bytes(b"VTP2")
        with pytest.raises(ConnectionError):
            client.receive()
        assert time.monotonic() - began > 0.9
    with node.connect() as client:
        assert "3" in client.entries("show clients")
        assert counted(client, "connection.accepted", "connection.idle.disconnect") == [3, 1]


def test_the_first_check_that_fails_decides(admin, node):
    (before,) = counted(admin, "request")
    too_large = Ping(bytes(1_048_576))
    admin.say("multi")
    assert admin.ask_with(Metadata(deadline_ms=0, sequence=1), too_large).code == "TRN-016"
    assert admin.ask_with(Metadata(sequence=1), too_large).code == "TRN-018"
    assert admin.say(f"drop role {LONG_KEY}") == "SRV-013"
    admin.say("discard")
    # Neither TRN-016 nor TRN-018 counts as a request.
    assert counted(admin, "request") == [before + 4]
    with node.connect() as unauthenticated:
        admin.say("maintenance on")
        refusals = [unauthenticated.say("set k v"), admin.say(f"set {LONG_KEY} v")]
        admin.say("maintenance off")
    assert refusals == ["SRV-007", "SRV-013"]


@pytest.mark.long
def test_a_transaction_expires_at_the_next_command_but_auth(start):
    node = start("--transaction-max-seconds=1")
    with node.login() as client, node.login() as later:
        assert client.ask_all([Multi(), Set(b"k", b"v")]) == [Ok(), Queued()]
        later.say("multi")
        while (refusal := later.ask(Multi())).code == "SRV-014":
            time.sleep(0.02)
        assert (refusal.code, refusal.message) == ("SRV-034", "transaction expired after 1 seconds")
        later.say("maintenance on")
        client.check("""
            auth vaylix vaylix => OK
            exec               => SRV-034
            discard            => SRV-015
            exists k           => false
        """)
        assert counted(client, "transaction.discard", "transaction.timeout") == [2, 2]


def test_a_transaction_vanishes_with_its_connection(admin, node):
    before = counted(admin, "transaction.commit", "transaction.discard")
    with node.login() as client:
        *_, number = admin.entries("show clients")
        assert client.ask_all([Multi(), Set(b"tx:lost", b"v")]) == [Ok(), Queued()]
        (completed,) = counted(admin, "connection.completed")
    while number in admin.entries("show clients"):
        pass
    assert admin.say("exists tx:lost") == "false"
    assert counted(admin, "transaction.commit", "transaction.discard") == before
    assert counted(admin, "connection.completed") > [completed]


def test_exec_is_authorized_with_the_current_identity(node, user):
    with node.login() as client:
        client.check(f"""
            multi        => OK
            set tx:who 1 => QUEUED
            auth {user} "correct horse 1" => OK
            exec         => SRV-017
            discard      => SRV-015
        """)


def test_only_a_deadline_of_zero_is_refused(admin):
    refusal = admin.ask_with(Metadata(deadline_ms=0), Ping())
    assert (refusal.code, refusal.message) == ("TRN-016", "request deadline exceeded")
    assert admin.ask_with(Metadata(deadline_ms=1, trace_id=bytes(16)), Ping()) == Value(b"PONG")


def test_a_numbered_request_is_refused_in_a_transaction(admin):
    numbered = Metadata(sequence=1)
    assert admin.ask_with(numbered, Ping()) == Value(b"PONG")
    admin.say("multi")
    assert admin.ask_with(numbered, Ping()).code == "TRN-018"
    assert admin.say("discard") == "OK"


@pytest.mark.medium
def test_requests_beyond_the_rate_are_refused_until_the_bucket_refills(start):
    node = start("--requests-per-second=2", "--request-burst=20")
    began = time.monotonic()
    with node.login() as client:
        for _ in range(30):
            assert client.ask_with(Metadata(deadline_ms=0), Ping()).code == "TRN-016"
        # Those were free, and AUTH has cost a token. The rate is checked before the size.
        codes = [reply.code for reply in client.ask_all([Get(LONG_KEY.encode())] * 60)]
        admitted = codes.count("SRV-013")
        assert codes[:19] == ["SRV-013"] * 19
        assert admitted <= 19 + 2 * (time.monotonic() - began)
        assert codes.count("SRV-012") == 60 - admitted
        with node.login() as other:
            assert counted(other, "request") == [admitted + 3]
        eventually(lambda: client.say("ping") == "PONG")
    assert node.process.stop() == 0
    events = map(json.loads, (node.data / "audit.log").read_bytes().splitlines())
    found = {(e["opcode"], e["error_code"]) for e in events if e["event_type"] == "command"}
    assert found == {("GET", "SRV-013"), ("RATE_LIMIT", "SRV-012")}


def test_a_payload_above_the_limit_closes_the_connection(node):
    with node.login() as client:
        assert client.ask(Ping(bytes(1_048_576 - 5))) == Value(bytes(1_048_576 - 5))
        with pytest.raises(ConnectionError):
            client.ask(Ping(bytes(1_048_576)))


def test_the_states_of_a_transaction(admin):
    admin.check(f"""
        exec            => SRV-015
        discard         => SRV-015
        multi           => OK
        multi           => SRV-014
        set tx:a 1      => QUEUED
        incr tx:a       => QUEUED
        info            => SRV-016
        save            => SRV-016
        get tx:a        => QUEUED
        discard         => OK
        exec            => SRV-015
        exists tx:a     => false
        multi           => OK
        set tx:a 1      => QUEUED
        multi           => SRV-014
        info            => SRV-016
        get {LONG_KEY}  => SRV-013
        auth vaylix vaylix => OK
    """)
    # What was refused or answered meanwhile is not part of it.
    assert admin.say("exec") == "OK"
    admin.check("""
        multi           => OK
        set tx:a text   => QUEUED
        incr tx:a       => QUEUED
        exec            => ENG-015
        get tx:a        => 1
        multi           => OK
    """)
    assert admin.say("exec") == ""


def test_a_transaction_has_a_limited_length(admin):
    admin.say("multi")
    # MULTI takes one of the 128 slots.
    replies = admin.ask_all([Get(b"tx:none")] * 128)
    assert replies[:127] == [Queued()] * 127
    assert replies[127].code == "SRV-013"
    assert admin.say("info") == "SRV-013"
    assert admin.say("exec").splitlines() == ["NOT_FOUND"] * 127


def test_what_a_connection_asks_is_answered_in_order(admin):
    pipeline = [
        command
        for number in range(300)
        for command in (Set(b"order", b"%d" % number), Get(b"order"), Ping(b"%d" % number))
    ]
    replies = admin.ask_all(pipeline)
    assert replies[1::3] == replies[2::3] == [Value(b"%d" % number) for number in range(300)]


def test_reads_and_expiry(admin):
    admin.check("""
        ttl life:none          => -2
        set life:a 1           => OK
        ttl life:a             => -1
        set life:b 1 px 100999 => OK
        ttl life:b             => 101
        incr life:b            => 2
        ttl life:b             => -1
        set life:c 1 ex 0      => OK
        exists life:c          => false
    """)
