"""One server process for many tests, asked over its socket: in plaintext, and with certificates."""

import socket
import ssl
from contextlib import ExitStack

import pytest
import trustme

from support.processes import refusal
from vaylix_protocol import Auth, ErrorReply
from vaylix_protocol.grammar import format_reply, parse_command
from vaylix_server.testing import ServerProcess, SocketClient

PASSWORD = "correct horse 1"


class Client(SocketClient):
    """A client that takes commands in the syntax of the shell."""

    def say(self, line):
        """Return the reply as the shell prints it, or only the code of an error."""
        reply = self.ask(parse_command(line))
        return reply.code if isinstance(reply, ErrorReply) else format_reply(reply)

    def ask_with(self, metadata, command):
        """Send one request with metadata, and return its reply."""
        self.send_bytes(self._connection.send_request(bytes(16), command, metadata))
        return self.receive()

    def shrink_window(self):
        """Let most of a large reply wait at the server until this client reads it."""
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)

    def check(self, rows):
        """Say the line in front of each `=>`, and expect what is behind it."""
        for row in rows.strip().splitlines():
            line, _, expected = map(str.strip, row.partition("=>"))
            assert self.say(line) == expected, row.strip()

    def entries(self, line):
        """Return a reply of names and values as text, in its order."""
        pairs = self.ask(parse_command(line)).pairs
        return {name.decode(): value.decode() for name, value in pairs}


class Node:
    """A server, and how to reach it."""

    def __init__(self, process, tls=None, data=None):
        self.process = process
        self.tls = tls
        self.data = data

    def connect(self):
        """Return a client that has completed the handshake."""
        return Client(self.process.address, tls=self.tls)

    def login(self, user="vaylix", password=None):
        """Return a client that has logged in, as the administrator or as a `user` of a test."""
        client = self.connect()
        client.login(user, password or ("vaylix" if user == "vaylix" else PASSWORD))
        return client

    def accepts(self, user, password):
        """Say whether these credentials log in."""
        with self.connect() as client:
            return not isinstance(client.ask(Auth(user, password)), ErrorReply)


@pytest.fixture(scope="session", params=["clear", "mtls"])
def wire(request, tmp_path_factory):
    """The flags of a server, and the TLS context of its clients."""
    if request.param == "clear":
        return [], None
    directory = tmp_path_factory.mktemp("wire")
    authority = trustme.CA()
    issued = authority.issue_cert("127.0.0.1")
    issued.cert_chain_pems[0].write_to_path(directory / "cert.pem")
    issued.private_key_pem.write_to_path(directory / "key.pem")
    authority.cert_pem.write_to_path(directory / "ca.pem")
    flags = ["--ssl", f"--tls-cert={directory / 'cert.pem'}"]
    flags += [f"--tls-key={directory / 'key.pem'}", f"--tls-client-ca={directory / 'ca.pem'}"]
    tls = ssl.create_default_context()
    authority.configure_trust(tls)
    authority.issue_cert("client@example.org").configure_cert(tls)
    return flags, tls


@pytest.fixture(scope="session")
def node(wire, tmp_path_factory):
    """The server that all tests share; each uses keys, users and roles of its own."""
    wire_flags, tls = wire
    data = tmp_path_factory.mktemp("node") / "data"
    flags = ("--auth-failure-limit=3", "--slow-command-threshold-ms=0")
    with ServerProcess(data, *flags, *wire_flags) as process:
        yield Node(process, tls, data)


@pytest.fixture
def start(wire, tmp_path_factory):
    """Start servers that end with the test: in a new directory each, or again in `data`."""
    wire_flags, tls = wire
    with ExitStack() as stack:

        def start(*flags, data=None, environment=None):
            data = data or tmp_path_factory.mktemp("own") / "data"
            process = ServerProcess(data, *flags, *wire_flags, environment=environment)
            return Node(stack.enter_context(process), tls, data)

        yield start


@pytest.fixture
def refused(wire):
    """Start a server that must not start; return its one line."""
    return lambda data, *flags: refusal(data, *flags, *wire[0])


@pytest.fixture(scope="session")
def open_node(wire, tmp_path_factory):
    """A server without authentication, which answers a client 50 requests at once."""
    wire_flags, tls = wire
    data = tmp_path_factory.mktemp("open") / "data"
    flags = ("--disable-auth", "--requests-per-second=1", "--request-burst=50")
    with ServerProcess(data, *flags, *wire_flags) as process:
        yield Node(process, tls, data)


@pytest.fixture
def admin(node):
    """A client of the administrator."""
    with node.login() as client:
        yield client


@pytest.fixture
def user(admin, node, request):
    """A new user with a role of the same name, and no grants."""
    name = f"u{abs(hash(request.node.name))}"
    admin.check(f"""
        create user {name} password "{PASSWORD}" => OK
        create role {name} => OK
        grant role {name} to {name} => OK
    """)
    yield name
    admin.say(f"drop user {name}")
    admin.say(f"drop role {name}")
