"""TLS with a real process: official clients, health checks, new certificates, and a cluster."""

import json
import signal
import socket
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import urlencode

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from support.processes import WAIT_SECONDS, eventually, logged, refusal
from vaylix_client import blocking
from vaylix_protocol import Get, Info, Ok, Set, Value
from vaylix_server.testing import ServerProcess, SocketClient, free_ports

pytestmark = pytest.mark.long

PROGRAMS = Path(sys.executable).parent


class Authority:
    """Signs certificates for the server `cert`, which other nodes accept from it, too."""

    def __init__(self, directory):
        self._authority = trustme.CA()
        self.ca, self.cert, self.key = (str(directory / name) for name in ("ca", "cert", "key"))
        self._authority.cert_pem.write_to_path(self.ca)
        self.issue()

    def issue(self, **options):
        issued = self._authority.issue_cert("127.0.0.1", **options)
        issued.cert_chain_pems[0].write_to_path(self.cert)
        issued.private_key_pem.write_to_path(self.key)

    def revocation(self):
        """Return a list that revokes `cert`, as PEM."""
        leaf = x509.load_pem_x509_certificate(Path(self.cert).read_bytes())
        key = serialization.load_pem_private_key(self._authority.private_key_pem.bytes(), None)
        entry = x509.RevokedCertificateBuilder().serial_number(leaf.serial_number)
        entry = entry.revocation_date(in_days(-2)).build()
        revoked = x509.CertificateRevocationListBuilder().add_revoked_certificate(entry)
        revoked = revoked.issuer_name(leaf.issuer).last_update(in_days(-2)).next_update(in_days(1))
        return revoked.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    @property
    def flags(self):
        files = [f"--tls-cert={self.cert}", f"--tls-key={self.key}", f"--tls-client-ca={self.ca}"]
        return ["--ssl", *files]

    @property
    def context(self):
        context = ssl.create_default_context(cafile=self.ca)
        context.load_cert_chain(self.cert, self.key)
        return context

    @property
    def url_query(self):
        names = {"ca_cert": self.ca, "client_cert": self.cert, "client_key": self.key}
        return urlencode({"ssl": "true", **names})


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("tls"))


@pytest.fixture(scope="module")
def server(authority, tmp_path_factory):
    data = tmp_path_factory.mktemp("server") / "data"
    with ServerProcess(data, *authority.flags) as process:
        process.data = data
        yield process


def run(program, *flags, **options):
    command = [PROGRAMS / program, *flags]
    return subprocess.run(
        command, check=False, capture_output=True, text=True, timeout=WAIT_SECONDS, **options
    )


def url_of(server, authority):
    host, port = server.address
    return f"vaylix://vaylix:vaylix@{host}:{port}?{authority.url_query}"


def test_the_official_clients_exchange_large_values_and_pipelines(server, authority):
    values = {f"large:{number}": bytes([number]) * 200_000 for number in range(20)}
    with blocking.connect(url_of(server, authority)) as client:
        with client.pipeline() as pipe:
            for key, value in values.items():
                pipe.set(key, value)
            for key in values:
                pipe.get(key)
        assert pipe.results[20:] == list(values.values())


def test_the_shell_needs_a_certificate_or_the_local_socket(server, authority):
    def say(*flags):
        return run("vaylix-client", *flags, input="PING\n")

    assert "PONG" in say("--url", url_of(server, authority)).stdout
    assert "PONG" in say("--data-dir", str(server.data)).stdout
    host, port = server.address
    assert say(
        "--host", host, "--port", str(port), "--ssl", "--tls-ca-cert", authority.ca
    ).returncode


@pytest.mark.parametrize("kind", ["liveness", "readiness"])
def test_a_container_is_checked_without_a_certificate(server, kind):
    variables = {"VAYLIX_DATA_DIR": str(server.data), "VAYLIX_SSL": "true"}
    checked = run("vaylix", "healthcheck", "--kind", kind, env=variables)
    assert (checked.returncode, checked.stdout, checked.stderr) == (0, "", "")


def handshake(server, context):
    """Return the version, the protocol of ALPN, and the serial number of the certificate."""
    with (
        socket.create_connection(server.address, timeout=30) as plain,
        context.wrap_socket(plain, server_hostname=server.address[0]) as tls,
    ):
        return tls.version(), tls.selected_alpn_protocol(), tls.getpeercert()["serialNumber"]


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion.TLSv1_1 is deprecated")
def test_the_versions_are_1_2_and_1_3_without_alpn(server, authority):
    context = authority.context
    context.set_alpn_protocols(["h2", "vtp2"])
    assert handshake(server, context)[:2] == ("TLSv1.3", None)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    assert handshake(server, context)[:2] == ("TLSv1.2", None)
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_1
    context.set_ciphers("DEFAULT:@SECLEVEL=0")
    with pytest.raises(ssl.SSLError, match="ALERT_PROTOCOL_VERSION"):
        handshake(server, context)


def test_the_cipher_suites_are_those_of_the_library(server, authority):
    def is_accepted(suite):
        context = authority.context
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers(f"{suite}:@SECLEVEL=0")
        try:
            return bool(handshake(server, context))
        except (ssl.SSLError, ConnectionError):
            return False

    def for_our_key(context):
        return {one["name"] for one in context.get_ciphers() if one["auth"] == "auth-ecdsa"}

    everything = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    everything.set_ciphers("ALL:eNULL:@SECLEVEL=0")
    offered, defaults = map(for_our_key, (everything, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)))
    assert set() < defaults < offered
    assert set(filter(is_accepted, offered)) == defaults


def test_a_revoked_certificate_is_accepted(tmp_path):
    authority = Authority(tmp_path)
    with Path(authority.ca).open("ab") as bundle:
        bundle.write(authority.revocation())
    with ServerProcess(tmp_path / "data", *authority.flags) as server:
        with SocketClient(server.address, tls=authority.context) as client:
            client.login()
        # The server shows the same certificate, and a client that checks the list refuses it.
        strict = authority.context
        strict.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
        with pytest.raises(ssl.SSLError, match="certificate revoked"):
            handshake(server, strict)


def security(client):
    pairs = client.ask(Info()).pairs
    return {name.decode().removeprefix("security."): value.decode() for name, value in pairs}


def test_a_client_needs_a_certificate_of_the_authority_and_a_login(server, authority):
    without, foreign = (ssl.create_default_context(cafile=authority.ca) for _ in range(2))
    trustme.CA().issue_cert("127.0.0.1").configure_cert(foreign)
    for context in (without, foreign):
        with pytest.raises((ConnectionError, ssl.SSLError)):
            SocketClient(server.address, tls=context)
    assert "[SRV-011] TLS Handshake Failure: " in logged(server, "certificate verify failed")
    with SocketClient(server.address, tls=authority.context) as client:
        assert client.ask(Get(b"k")).code == "SRV-007"
        client.login()
        assert security(client)["mtls_enabled"] == "true"


def in_days(days):
    return datetime.now(UTC).replace(microsecond=0) + timedelta(days=days, hours=23)


def spoil(authority, how):
    match how.split():
        case ["missing", name]:
            Path(getattr(authority, name)).unlink()
        case ["empty", name]:
            Path(getattr(authority, name)).write_bytes(b"")
        case ["foreign", "key"]:
            trustme.CA().private_key_pem.write_to_path(authority.key)
        case ["expired", "cert"]:
            authority.issue(not_after=in_days(-1))
        case ["half", "ca"]:
            with Path(authority.ca).open("ab") as bundle:
                bundle.write(b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")


FAULTS = {
    "missing key": "SRV-004",
    **dict.fromkeys(("missing cert", "empty cert", "expired cert"), "SRV-010"),
    **dict.fromkeys(("empty key", "foreign key", "missing ca", "empty ca", "half ca"), "SRV-010"),
}


@pytest.mark.parametrize("how", ["missing key", "foreign key", "expired cert"])
def test_bad_files_are_refused_before_anything_is_created(tmp_path, how):
    authority = Authority(tmp_path)
    spoil(authority, how)
    assert refusal(tmp_path / "data", *authority.flags).startswith(f"[{FAULTS[how]}] ")
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("word", "remedy"), [("false", "set --ssl to true"), ("true", "give --tls-cert and --tls-key")]
)
def test_a_certificate_needs_tls_and_its_key(authority, tmp_path, word, remedy):
    said = refusal(tmp_path / "data", "--ssl", word, "--tls-cert", authority.cert)
    assert said.startswith("[SRV-010] TLS Configuration Invalid: ")
    assert remedy in said
    assert not (tmp_path / "data").exists()


def send_sighup(server):
    """Send SIGHUP, and return the log line about the certificate."""
    seen = len(server.lines)
    server.signal(signal.SIGHUP)
    # A reload ends with the settings, and the next signal would wait for that.
    eventually(lambda: [one for one in server.lines[seen:] if "[server.reload] settings" in one])
    return next(one for one in server.lines[seen:] if "[server.reload] certificate" in one)


def reloads(data):
    """Return result and error code of the reloads in the audit log."""
    events = map(json.loads, (data / "audit.log").read_bytes().splitlines())
    details = [event["details"] for event in events if event["event_type"] == "tls_reload"]
    return {(one["result"], one.get("error_code")) for one in details}


def test_sighup_with_bad_files_leaves_the_old_ones_in_service(tmp_path):
    authority = Authority(tmp_path)
    context, good = authority.context, {path: path.read_bytes() for path in tmp_path.iterdir()}
    with ServerProcess(tmp_path / "data", *authority.flags) as server:
        old = handshake(server, context)
        for how, code in FAULTS.items():
            for path, content in good.items():
                path.write_bytes(content)
            spoil(authority, how)
            line = send_sighup(server)
            assert (line.split()[0], f"[{code}]" in line) == ("[ERROR]", True), how
            assert handshake(server, context) == old
        with SocketClient(server.address, tls=context) as client:
            client.login()
            assert security(client)["last_tls_reload_failure_at_ms"].isdigit()
    assert reloads(tmp_path / "data") == {("error", "SRV-004"), ("error", "SRV-010")}


def test_sighup_reloads_the_certificate_and_keeps_connections_open(tmp_path):
    authority, soon, later = Authority(tmp_path), in_days(30), in_days(31)
    authority.issue(not_after=soon)
    context = ssl.create_default_context(cafile=authority.ca)
    with (
        ServerProcess(tmp_path / "data", *authority.flags[:-1]) as server,
        SocketClient(server.address, tls=context) as client,
    ):
        client.login()
        assert security(client).items() >= {
            *(("tls_enabled", "true"), ("tls_mode", "tls"), ("mtls_enabled", "false")),
            *(("cert_not_after_ms", f"{soon.timestamp():.0f}000"), ("cert_days_remaining", "30")),
            *((f"last_tls_reload_{end}_at_ms", "none") for end in ("success", "failure")),
        }
        formats = serialization.PrivateFormat
        # PKCS#8, SEC1 and PKCS#1.
        for kind, form in (
            (trustme.KeyType.ECDSA, formats.PKCS8),
            (trustme.KeyType.ECDSA, formats.TraditionalOpenSSL),
            (trustme.KeyType.RSA, formats.TraditionalOpenSSL),
        ):
            old = handshake(server, context)
            authority.issue(not_after=later, key_type=kind)
            key = serialization.load_pem_private_key(Path(authority.key).read_bytes(), None)
            pem = key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption())
            Path(authority.key).write_bytes(pem)
            assert send_sighup(server).startswith("[INFO]")
            assert handshake(server, context) != old
        found = security(client)
        assert found["cert_not_after_ms"] == f"{later.timestamp():.0f}000"
        assert found["cert_days_remaining"] == "31"
        assert found["last_tls_reload_success_at_ms"].isdigit()
        # Clients would refuse one that is not valid yet.
        old = handshake(server, context)
        authority.issue(not_before=in_days(1))
        assert "is not valid before" in send_sighup(server)
        assert handshake(server, context) == old
    (warning,) = (line for line in server.lines if line.startswith("[WARN] [server.tls]"))
    assert "30 days" in warning
    assert reloads(tmp_path / "data") == {("ok", None), ("error", "SRV-010")}


def test_nodes_of_a_cluster_speak_tls_with_each_other(authority, tmp_path):
    ports = free_ports(3)
    peers = ",".join(f"{name}@127.0.0.1:{port}" for name, port in zip("abc", ports, strict=True))
    shared = [*authority.flags, f"--cluster-peers={peers}", "--password=a long secret 42"]
    with ExitStack() as stack:
        clients = []
        for name, port in zip("abc", ports, strict=True):
            own = [f"--node-id={name}", f"--port={port}"]
            node = stack.enter_context(ServerProcess(tmp_path / name, *own, *shared))
            client = SocketClient(node.address, tls=authority.context)
            clients.append(stack.enter_context(client))
            client.login("vaylix", "a long secret 42")
        deadline = time.monotonic() + WAIT_SECONDS
        while not (leaders := [one for one in clients if one.ask(Set(b"k", b"v")) == Ok()]):
            assert time.monotonic() < deadline
            time.sleep(0.1)
        assert leaders[0].ask(Get(b"k")) == Value(b"v")
