"""Clients that disconnect early, send garbage, or come in thousands do not affect others."""

import re
import socket
import ssl
import struct
import time
import zlib

import pytest

from vaylix_protocol import Connection, ConnectionSettings, Role

HELLO = Connection(Role.CLIENT, ConnectionSettings()).hello()
CHURN_CONNECTIONS = 10_000


def dial(node):
    """Return a socket to the server, after the handshake of TLS if it has one."""
    plain = socket.create_connection(node.process.address, timeout=30)
    host = node.process.address[0]
    return plain if node.tls is None else node.tls.wrap_socket(plain, server_hostname=host)


def rest_of(connection):
    """Return what the server sends until it closes."""
    received = b""
    try:
        while data := connection.recv(65_536):
            received += data
    except (ConnectionResetError, ssl.SSLError):
        pass
    return received


def frame(body):
    return b"VTP2\x02\x00" + struct.pack(">II", len(body), zlib.crc32(body)) + body


# No metadata, an id of zeros, the opcode, and no message.
PING = frame(bytes(17) + b"\x02\x00")
BROKEN_REQUESTS = {
    "magic": b"VTP9" + PING[4:],
    "checksum": PING[:-1] + b"?",
    "flags": PING[:5] + b"\x80" + PING[6:],
    "too large": PING[:6] + struct.pack(">II", 8_388_609, 0),
    "opcode": frame(bytes(17) + b"\x7f"),
    "metadata": frame(b"\x08" + PING[15:]),
    "too short": frame(bytes(17)),
}


@pytest.mark.parametrize(
    ("sent", "answer"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", b"400 Bad Request"),
        (bytes(64), None),
        (b"VTP2" + b"\xff" * 60, None),
        (HELLO[:-1] + b"?", None),
        (HELLO + b"garbage that is long enough", b"VTP2"),
        (HELLO + HELLO, b"VTP2"),
        (frame(HELLO[14:15] + b"\x03" + HELLO[16:]), b"TRN-014"),
    ],
    ids=["http", "zeros", "ones", "checksum", "garbage behind it", "two hellos", "version 3"],
)
def test_a_wrong_handshake_closes_only_that_connection(node, admin, sent, answer):
    with dial(node) as connection:
        connection.sendall(sent)
        received = rest_of(connection)
    assert received == b"" if answer is None else answer in received
    assert admin.say("ping") == "PONG"


@pytest.mark.parametrize("fault", BROKEN_REQUESTS)
def test_a_broken_request_ends_the_connection_without_a_reply(node, fault):
    with dial(node) as connection:
        connection.sendall(HELLO + PING + BROKEN_REQUESTS[fault] + PING)
        received = rest_of(connection)
    # The hello and one reply.
    assert (received.count(b"VTP2"), received.count(b"PONG")) == (2, 1)


def test_a_broken_payload_is_answered_before_the_login_is_checked_and_audited(node, admin):
    with dial(node) as connection:
        get_without_key = frame(bytes(17) + b"\x03")
        connection.sendall(HELLO + get_without_key + PING + BROKEN_REQUESTS["magic"])
        assert re.search(b"TRN-007.*PONG", rest_of(connection), re.DOTALL)
    event = '"opcode":"DECODE","status":"error","error_code":"TRN-007"'
    while event not in (newest := admin.say("show audit count 1")):
        time.sleep(0.02)
    assert newest.endswith('"event_type":"command","details":{}}')


@pytest.mark.medium
def test_no_phase_before_the_login_lasts_for_ever(start):
    node = start("--handshake-timeout-seconds=1")
    with socket.create_connection(node.process.address, timeout=30) as silent:
        with dial(node) as half, dial(node) as connected:
            half.sendall(HELLO[:20])
            connected.sendall(HELLO)
            assert rest_of(half) == b""
            assert rest_of(connected).count(b"VTP2") == 1
        assert b"VTP2" not in rest_of(silent)


def test_a_reply_that_no_frame_holds_is_refused_and_the_connection_goes_on(admin):
    admin.say("set wide " + "v" * 100_000)
    assert admin.say("mget" + " wide" * 84) == "SRV-013"
    assert admin.say("del wide") == "1"


def test_a_client_with_mismatched_tls_gets_no_session(node, admin):
    """Plaintext to a TLS port and the reverse, and a client without a certificate."""
    if node.tls is not None:
        with socket.create_connection(node.process.address, timeout=30) as connection:
            connection.sendall(HELLO)
            assert rest_of(connection).endswith(b"and it expects TLS")
    anonymous = ssl.create_default_context()
    anonymous.check_hostname, anonymous.verify_mode = False, ssl.CERT_NONE
    with socket.create_connection(node.process.address, timeout=30) as plain:
        try:
            with anonymous.wrap_socket(plain) as connection:
                connection.sendall(HELLO)
                # With TLS 1.3 the refusal comes after the handshake.
                assert rest_of(connection) == b""
        except (ssl.SSLError, ConnectionError):
            pass
    assert admin.say("ping") == "PONG"


@pytest.mark.long
def test_connection_churn_leaves_no_state(node, admin):
    before = int(admin.entries("metrics")["vaylix.server.connection.active"])
    for number in range(CHURN_CONNECTIONS):
        with socket.create_connection(node.process.address, timeout=30) as connection:
            connection.sendall(HELLO[: number % len(HELLO)])
        if number % 100 == 0:
            assert admin.say(f"set crowd {number}") == "OK"
    deadline = time.monotonic() + 30
    while int(admin.entries("metrics")["vaylix.server.connection.active"]) > before:
        assert time.monotonic() < deadline, "some connections are still open"
        time.sleep(0.05)


def test_a_closed_client_sees_the_end_of_its_connection(node, admin):
    with node.login() as client:
        # The oldest comes first.
        *_, number = admin.entries("show clients")
        assert admin.say(f"close client {number}") == "true"
        with pytest.raises(ConnectionError):
            client.say("ping")
    # It stays in the list until both sides have closed.
    while number in admin.entries("show clients"):
        pass
    assert admin.say(f"close client {number}") == "false"
