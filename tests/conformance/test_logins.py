"""AUTH, what a client may do without it, and lockouts."""

import socket
import sys
import time
from functools import partial

import pytest

from support.processes import eventually
from vaylix_protocol import AlterUserPassword, Auth, CreateUser, Metadata, Ok

PASSWORD = "correct horse 1"


def test_a_client_without_a_login_may_ping_and_nothing_else(node):
    with node.connect() as client:
        client.check("""
            ping              => PONG
            ping hello        => hello
            get k             => SRV-007
            health            => SRV-007
            whoami            => SRV-007
            multi             => SRV-007
            show users        => SRV-007
            auth vaylix wrong => SRV-008
            auth nobody x     => SRV-008
            get k             => SRV-007
            auth vaylix vaylix => OK
            exists conformance => false
        """)


def test_a_failed_login_keeps_the_identity(admin):
    admin.check("""
        auth vaylix wrong  => SRV-008
        auth nobody x      => SRV-008
    """)
    assert admin.entries("whoami")["username"] == "vaylix"
    assert admin.say("auth vaylix vaylix") == "OK"


@pytest.mark.medium
def test_too_many_failures_lock_a_user_until_an_administrator_helps(admin, node, user):
    with node.connect() as client:
        for _ in range(3):
            assert client.say(f"auth {user} wrong") == "SRV-008"
            # In 0.9 this forgets the failures.
            admin.say("info")
        # The right password does not help either, nor does another connection.
        assert client.say(f'auth {user} "{PASSWORD}"') == "SRV-031"
        with node.connect() as other:
            assert other.say(f'auth {user} "{PASSWORD}"') == "SRV-031"
            assert other.say("auth vaylix vaylix") == "OK"
        assert list(admin.entries("show locks")) == [f"{user} from 127.0.0.1"]
        locked = int(admin.entries("info")["runtime.locked_auth_records"])
        assert locked == 1
        assert admin.say(f"unlock user {user}") == "1"
        assert client.say(f'auth {user} "{PASSWORD}"') == "OK"
        assert admin.entries("show locks") == {}


@pytest.mark.medium
def test_a_success_clears_the_failures(node, user):
    with node.connect() as client:
        for _ in range(3):
            assert client.say(f"auth {user} wrong") == "SRV-008"
            assert client.say(f"auth {user} wrong") == "SRV-008"
            assert client.say(f'auth {user} "{PASSWORD}"') == "OK"


def failed_and_locked(admin):
    metrics = admin.entries("metrics")
    names = ("failure", "locked.attempt")
    return [int(metrics[f"vaylix.server.auth.{name}.count"]) for name in names]


@pytest.mark.medium
@pytest.mark.skipif(sys.platform != "linux", reason="needs several addresses on loopback")
def test_three_times_the_limit_locks_a_name_everywhere_known_or_not(admin, node, monkeypatch):
    connect = socket.create_connection

    def attempts(host, count):
        monkeypatch.setattr(socket, "create_connection", partial(connect, source_address=(host, 0)))
        with node.connect() as client:
            return client.ask_all([Auth("ghost", "wrong")] * count)

    failed, locked = failed_and_locked(admin)
    try:
        for host in ("127.0.0.2", "127.0.0.3", "127.0.0.4"):
            assert [reply.code for reply in attempts(host, 4)] == ["SRV-008"] * 3 + ["SRV-031"]
        (refusal,) = attempts("127.0.0.1", 1)
        assert refusal.message == "authentication lockout active for ghost"
        # Three failures have set a lock, and four attempts have met one.
        assert failed_and_locked(admin) == [failed + 9, locked + 7]
        assert admin.entries("info")["runtime.locked_auth_records"] == "4"
    finally:
        admin.say("unlock user ghost")


def test_commands_without_a_login_count_as_failures_and_lock_nobody(admin, node):
    failed, locked = failed_and_locked(admin)
    with node.connect() as client:
        assert {client.say("get k") for _ in range(10)} == {"SRV-007"}
        assert client.say("auth vaylix vaylix") == "OK"
    assert failed_and_locked(admin) == [failed + 10, locked]


@pytest.mark.long
def test_a_lock_ends_and_the_next_failure_in_the_window_sets_it_again(start):
    with start("--auth-failure-limit=2", "--auth-lockout-seconds=1").login() as client:
        assert client.say("auth ann wrong") == client.say("auth ann wrong") == "SRV-008"
        eventually(lambda: not client.entries("show locks"))
        assert client.say("auth ann wrong") == "SRV-008"
        assert failed_and_locked(client) == [3, 2]


@pytest.mark.long
def test_a_failure_before_the_window_does_not_count(start):
    with start("--auth-failure-limit=2", "--auth-failure-window-seconds=1").login() as client:
        assert client.say("auth vaylix wrong") == "SRV-008"
        # Nothing shows the end of the window.
        time.sleep(1.05)
        assert client.say("auth vaylix wrong") == "SRV-008"
        assert client.say("auth vaylix vaylix") == "OK"


def test_every_password_that_can_be_set_can_log_in(admin, node, user):
    longest = "1".ljust(16_384 - len(user), "x")
    assert admin.ask(AlterUserPassword(user, longest)) == Ok()
    for command in (AlterUserPassword(user, longest + "x"), CreateUser(user + "x", longest)):
        refusal = admin.ask(command)
        assert refusal.code == "SRV-032"
        assert refusal.message.endswith("user name and password have more than 16384 bytes")
    with node.connect() as client:
        metadata = Metadata(deadline_ms=1, trace_id=bytes(16), sequence=1)
        assert client.ask_with(metadata, Auth(user, longest)) == Ok()


@pytest.mark.long
def test_a_configured_password_may_be_longer(start):
    password = "x" * 100_000
    with start(environment={"VAYLIX_PASSWORD": password}).connect() as client:
        assert client.ask(Auth("vaylix", password)) == Ok()
        assert client.entries("info")["security.insecure_default_credentials"] == "false"


@pytest.mark.medium
def test_without_authentication_any_login_is_anonymous_and_may_do_all(open_node):
    permissions = "read,write,admin,backup,restore,metrics,snapshot,clear,user_admin,role_admin"
    successes = "vaylix.server.auth.success.count"
    with open_node.connect() as client:
        before = int(client.entries("metrics")[successes])
        client.check(f"""
            auth anybody anything => OK
            whoami      => permissions={permissions}, username=anonymous
            show grants => grants={permissions.replace(",", " on *,")} on *
            show users  => SRV-016
            set k v     => OK
        """)
        assert int(client.entries("metrics")[successes]) == before + 1
    log = open_node.data / "audit.log"
    eventually(lambda: b'{"result":"ok","username":"anybody"}' in log.read_bytes())
    assert b'"username":"anonymous"' in log.read_bytes()
