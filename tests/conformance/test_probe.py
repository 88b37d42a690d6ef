"""`vaylix healthcheck`, against a server and against a stand-in that answers badly."""

import random
import socket
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version

import pytest

import vaylix_protocol as vtp
from support.processes import WAIT_SECONDS, failure, vaylix

pytestmark = pytest.mark.long

FAILED = "[SRV-039] Healthcheck Failed: "
WELL = (0, "", "")


def probe(*flags, **variables):
    prefixed = {f"VAYLIX_{name}": value for name, value in variables.items()}
    return vaylix("healthcheck", *flags, VAYLIX_HEALTHCHECK_TIMEOUT_MS=30_000, **prefixed)


@pytest.fixture
def tls(wire):
    """The flags of a probe that shows the certificate of the server as its own."""
    renamed = {
        "--tls-cert": "--tls-client-cert",
        "--tls-key": "--tls-client-key",
        "--tls-client-ca": "--tls-ca-cert",
    }
    return [renamed.get(word, word) for flag in wire[0] for word in flag.split("=", 1)]


def test_flags_win_over_its_variables_and_those_over_the_ones_of_the_server(node, tls):
    good = {"PORT": node.process.address[1], "USER": "vaylix", "PASSWORD": "vaylix"}
    bad = {"PORT": 0, "USER": "nobody", "PASSWORD": "wrong"}

    def own(variables):
        return {f"HEALTHCHECK_{name}": value for name, value in variables.items()}

    ready = (*tls, "--kind=readiness")
    flags = [f"--{name.lower()}={value}" for name, value in good.items()]
    assert probe(*ready, *flags, "--host=127.0.0.1", **own(bad | {"HOST": "a..b"})) == WELL
    assert probe(*ready, **own(good), **bad) == WELL
    assert probe(*ready, **good) == WELL
    # Liveness is the default, and does not log in.
    assert probe(*tls, flags[0], **bad) == WELL


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ("", f"{FAILED}readiness probe returned status Error: [SRV-007]"),
        ("--user=x --password=x", f"{FAILED}authentication probe returned status Error: [SRV-008]"),
        ("--user=x", "[SRV-030] Invalid Arguments: healthcheck authentication requires both"),
    ],
)
def test_readiness_needs_a_login(node, tls, flags, said):
    port = f"--port={node.process.address[1]}"
    ended = probe(port, *tls, *flags.split(), HEALTHCHECK_KIND="readiness")
    assert failure(ended).startswith(said)


def test_no_such_host_no_server_and_no_answer():
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        port = silent.getsockname()[1]
        # No name server is asked for a name with an empty label.
        said = failure(probe(PORT=port, HEALTHCHECK_HOST="a..b"))
        assert said.startswith(f"{FAILED}failed to resolve a..b:{port}: ")
        said = failure(probe(f"--port={port}"))
        assert said.startswith(f"{FAILED}failed to connect to 127.0.0.1:{port}: ")
        silent.listen()
        assert "timed out" in failure(probe(f"--port={port}", "--timeout-ms=50"))


def answer(listener, reply, request_id):
    """Give one client this reply to all but a login; return its hello and its requests."""
    connection, events = vtp.Connection(vtp.Role.SERVER, vtp.ConnectionSettings()), []
    with listener.accept()[0] as client:
        while data := client.recv(65_536):
            for event in connection.receive_data(data):
                events.append(event)
                if isinstance(event, vtp.ClientHello):
                    client.sendall(connection.accept(event, bytes(16)))
                else:
                    said = vtp.Ok() if isinstance(event.command, vtp.Auth) else reply
                    client.sendall(connection.send_reply(request_id or event.request_id, said))
    return events


def test_the_default_port_is_9173_and_the_hello_announces_a_login():
    # An address of loopback that is ours: a developer's server may listen on 127.0.0.1.
    host = ".".join(map(str, (127, *(random.randint(1, 254) for _ in range(3)))))
    with socket.create_server((host, 9173)) as listener, ThreadPoolExecutor() as threads:
        listener.settimeout(WAIT_SECONDS)
        heard = threads.submit(answer, listener, vtp.Entries(((b"ready", b"true"),)), None)
        assert probe("--kind=readiness", f"--host={host}", "--user=a", "--password=b") == WELL
    hello, *requests = heard.result()
    assert hello.auth_intent
    assert [request.command for request in requests] == [vtp.Auth("a", "b"), vtp.Health()]


@pytest.mark.parametrize(
    ("kind", "reply", "request_id", "said"),
    [
        ("liveness", vtp.NotFound(), None, "liveness probe returned status NotFound"),
        ("liveness", vtp.Value(b"PONG"), b"x" * 16, "mismatched healthcheck response id"),
        ("readiness", vtp.Entries(((b"ready", b"false"),)), None, "returned ready=false"),
        ("readiness", vtp.Entries(()), None, "returned ready=false"),
        ("readiness", vtp.Ok(), None, ""),
    ],
)
def test_only_the_right_answer_is_good(kind, reply, request_id, said):
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as threads:
        listener.settimeout(WAIT_SECONDS)
        heard = threads.submit(answer, listener, reply, request_id)
        line = failure(probe(f"--kind={kind}", f"--port={listener.getsockname()[1]}"))
    assert line.startswith(FAILED)
    assert said in line
    hello, request = heard.result()
    assert (hello.client_name, hello.auth_intent) == ("vaylix-healthcheck", False)
    assert hello.client_version == version("vaylix-protocol")
    assert request.command == (vtp.Ping() if kind == "liveness" else vtp.Health())
