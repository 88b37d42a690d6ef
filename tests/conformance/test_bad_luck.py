"""Clients that break off, say nonsense, or come in crowds. The others notice nothing."""

import socket
import ssl
import time
import zlib

import pytest

from vaylix_protocol import Connection, ConnectionSettings, Role

HELLO = Connection(Role.CLIENT, ConnectionSettings()).hello()
CROWD = 10_000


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


def frame_of_version_3():
    body = bytearray(HELLO[14:])
    body[1] = 3
    # The checksum fits again: it stands in the last four bytes of the header.
    return HELLO[:10] + zlib.crc32(body).to_bytes(4, "big") + bytes(body)


@pytest.mark.parametrize(
    ("sent", "is_answered"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", False),
        (HELLO[:-1] + b"?", False),
        (HELLO + b"garbage that is long enough", True),
        (HELLO + HELLO, True),
        (frame_of_version_3(), True),
    ],
    ids=["http", "wrong checksum", "garbage behind it", "two hellos", "version 3"],
)
def test_a_wrong_handshake_ends_that_connection_alone(node, admin, sent, is_answered):
    with dial(node) as connection:
        connection.sendall(sent)
        assert bool(rest_of(connection)) is is_answered
    assert admin.say("ping") == "PONG"


def test_a_client_that_speaks_another_tls_gets_no_answer(node, admin):
    """Plain words to a port with TLS and the reverse, and a client without a certificate."""
    if node.tls is not None:
        with socket.create_connection(node.process.address, timeout=30) as connection:
            connection.sendall(HELLO)
            assert b"VTP2" not in rest_of(connection)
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
def test_a_crowd_that_comes_and_goes_is_forgotten(node, admin):
    crowd = CROWD if node.tls is None else CROWD // 10
    before = admin.entries("metrics")["vaylix.server.connection.active"]
    for number in range(crowd):
        with socket.create_connection(node.process.address, timeout=30) as connection:
            connection.sendall(HELLO[: number % len(HELLO)])
        if number % 100 == 0:
            assert admin.say(f"set crowd {number}") == "OK"
    deadline = time.monotonic() + 30
    while admin.entries("metrics")["vaylix.server.connection.active"] != before:
        assert time.monotonic() < deadline, "some connections are still open"
        time.sleep(0.05)


def test_a_closed_client_is_told_by_the_end_of_its_connection(node, admin):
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
