"""TLS: what is refused at the start, what clients meet, and certificates that are replaced."""

from __future__ import annotations

import asyncio
import io
import os
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trustme
import uvloop
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from support.local_cluster import LocalCluster
from vaylix_protocol import (
    Auth,
    Connection,
    ConnectionSettings,
    Entries,
    Get,
    Health,
    Info,
    MetricsProm,
    Ok,
    Role,
    Set,
    Value,
)
from vaylix_server.app.server import Server, compose
from vaylix_server.connections import flow_control
from vaylix_server.connections.outbox import WAITING_MAX
from vaylix_server.errors import StartupError
from vaylix_server.settings import Settings
from vaylix_server.system import certificates as tls
from vaylix_server.system.authority_use import RECENT, AuthorityUse
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.testing import WireClient

AUTHORITY = trustme.CA()
SOON = datetime.now(UTC) + timedelta(days=20, hours=1)


class Files:
    """The files of a server, and contexts for its clients."""

    def __init__(self, directory: Path) -> None:
        self.cert, self.key, self.ca = (directory / name for name in ("cert", "key", "ca"))
        AUTHORITY.cert_pem.write_to_path(self.ca)
        self.issue()

    def issue(self, authority=AUTHORITY, expires=None, begins=None) -> None:
        issued = authority.issue_cert("127.0.0.1", not_before=begins, not_after=expires)
        self.cert.write_bytes(b"".join(pem.bytes() for pem in issued.cert_chain_pems))
        issued.private_key_pem.write_to_path(self.key)

    def settings(self, **more: object) -> Settings:
        return Settings(
            port=0,
            storage_backend="memory",
            ssl=True,
            tls_cert=self.cert,
            tls_key=self.key,
            **more,  # type: ignore[arg-type]
        )

    @staticmethod
    def client(issuer: trustme.CA | None = None) -> ssl.SSLContext:
        context = ssl.create_default_context()
        AUTHORITY.configure_trust(context)
        if issuer is not None:
            issuer.issue_cert("client@example.org").configure_cert(context)
        return context


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return Files(tmp_path)


class Running:
    """A server over TLS, and its log."""

    def __init__(self, server: Server, output: io.StringIO) -> None:
        self.server = server
        self.output = output
        host, port = server.address.split(":")
        self.address = host, int(port)

    async def connect(self, context: ssl.SSLContext | None = None) -> WireClient:
        """Return a client that has logged in."""
        client = WireClient()
        loop = asyncio.get_running_loop()
        host, port = self.address
        await loop.create_connection(lambda: client, host, port, ssl=context or Files.client())
        await client.say_hello()
        assert await client.ask(Auth("vaylix", "vaylix")) == Ok()
        return client


@asynccontextmanager
async def serve(settings: Settings) -> AsyncIterator[Running]:
    output = io.StringIO()
    async with compose(settings, log=EventLog(output)) as server:
        yield Running(server, output)


async def facts(client: WireClient) -> dict[str, str]:
    """Return INFO and HEALTH."""
    found = {}
    for command in (Info(), Health()):
        reply = await client.ask(command)
        assert isinstance(reply, Entries)
        found |= {name.decode(): value.decode() for name, value in reply.pairs}
    return found


def encrypt_key(files: Files) -> None:
    key = serialization.load_pem_private_key(files.key.read_bytes(), None)
    files.key.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"secret"),
        )
    )


def swap_key(files: Files, key_type=trustme.KeyType.ECDSA) -> None:
    AUTHORITY.issue_cert("127.0.0.1", key_type=key_type).private_key_pem.write_to_path(files.key)


def mark_bytes(files: Files) -> None:
    files.cert.write_bytes(files.cert.read_text().encode("utf-16"))


@pytest.mark.parametrize(
    ("spoil", "said"),
    [
        (lambda files: files.cert.unlink(), r"SRV-010\] .*cannot read .*cert: No such file"),
        (lambda files: files.key.unlink(), r"SRV-004\] .*cannot read .*key: No such file"),
        (lambda files: files.ca.unlink(), r"SRV-010\] .*cannot read .*ca: No such file"),
        (
            lambda files: files.cert.write_bytes(b"x"),
            r"SRV-010\] .*cert holds no valid certificate; give a PEM file",
        ),
        (lambda files: files.ca.write_bytes(b"x"), r"SRV-010\] .*ca holds no valid certificate"),
        (lambda files: files.key.write_bytes(b"x"), r"SRV-010\] .*key without a password"),
        (encrypt_key, r"SRV-010\] .*key is encrypted"),
        (swap_key, r"SRV-010\] .*key does not belong to the first certificate"),
        (
            lambda files: swap_key(files, trustme.KeyType.RSA),
            r"SRV-010\] .*key does not belong to the first certificate .*; put",
        ),
        (mark_bytes, r"SRV-010\] .*byte order mark"),
        (lambda files: files.issue(expires=datetime.now(UTC)), r"SRV-010\] .*cert expired on"),
    ],
    ids=[
        *("no certificate", "no key", "no authority", "bad certificate", "bad authority"),
        *("bad key", "encrypted key", "another key", "another type of key"),
        *("byte order mark", "expired"),
    ],
)
async def test_bad_files_are_refused_in_one_line_before_anything_is_touched(
    files: Files, tmp_path: Path, spoil: Callable[[Files], object], said: str
) -> None:
    spoil(files)
    data = tmp_path / "data"
    settings = files.settings(tls_client_ca=files.ca, data_dir=data)
    with pytest.raises(StartupError, match=said) as caught:
        await compose(replace(settings, storage_backend="wal")).start()
    assert "\n" not in str(caught.value)
    assert not data.exists()


@pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
@pytest.mark.parametrize("version", ["1.2", "1.3"])
def test_large_values_and_pipelines_arrive_whole(
    files: Files, new_loop: Callable[[], asyncio.AbstractEventLoop], version: str
) -> None:
    async def talk() -> None:
        context = files.client()
        context.maximum_version = tls._VERSIONS[version]
        async with serve(files.settings()) as running:
            client = await running.connect(context)
            values = {b"k%d" % n: bytes([n]) * (5000 * n) for n in range(50)}
            replies = await client.ask_all([Set(key, value) for key, value in values.items()])
            assert replies == [Ok()] * len(values)
            replies = await client.ask_all([Get(key) for key in values])
            assert replies == [Value(value) for value in values.values()]
            client.close()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(talk())


def test_a_large_reply_is_encrypted_in_parts(files, monkeypatch):
    """The buffer of OpenSSL would keep the size of the reply for as long as the connection."""
    value, sizes = os.urandom(2_000_000), []
    settings = files.settings(max_value_bytes=4 << 20, max_request_payload_bytes=4 << 20)

    async def talk() -> None:
        async with serve(settings) as running:
            client = await running.connect()
            assert await client.ask(Set(b"k", value)) == Ok()
            kind = asyncio.selector_events._SelectorSocketTransport
            write = kind.write
            monkeypatch.setattr(
                kind, "write", lambda self, data: (sizes.append(len(data)), write(self, data))
            )
            assert await client.ask(Get(b"k")) == Value(value)
            client.close()

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(talk())
    assert max(sizes) < 300_000 < sum(sizes)


async def test_versions_below_the_oldest_accepted_are_refused(files: Files) -> None:
    context = files.client()
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    async with serve(files.settings(tls_min_version="1.3")) as running:
        with pytest.raises(ssl.SSLError):
            await running.connect(context)
        assert "SRV-011" in running.output.getvalue()
        await running.connect()


async def test_what_came_before_the_end_is_answered(files: Files) -> None:
    connection = Connection(Role.CLIENT, ConnectionSettings())

    def talk(address: tuple[str, int]) -> bytes:
        with (
            socket.create_connection(address, 30) as plain,
            files.client().wrap_socket(plain, server_hostname=address[0]) as client,
        ):
            client.sendall(connection.hello())
            with socket.socket(fileno=os.dup(client.fileno())) as twin:
                twin.shutdown(socket.SHUT_WR)
            received = b""
            while data := client.recv(65_536):
                received += data
            return received

    async with serve(files.settings()) as running:
        assert connection.receive_data(await asyncio.to_thread(talk, running.address))


async def test_bytes_after_close_notify_close_only_that_connection(files):
    async with serve(files.settings()) as running:
        reader, writer = await asyncio.open_connection(*running.address)
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = files.client().wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
        while True:
            with suppress(ssl.SSLWantReadError):
                client.do_handshake()
                break
            writer.write(outgoing.read())
            incoming.write(await reader.read(65_536))
        with suppress(ssl.SSLWantReadError):
            client.unwrap()
        writer.write(outgoing.read() + b"more")
        await reader.read()
        writer.close()
        assert await (await running.connect()).ask(Set(b"k", b"v")) == Ok()


@pytest.mark.medium
async def test_more_clients_than_may_wait_in_one_turn_get_their_own_replies(files):
    async def talk(client, key):
        for _ in range(3):
            assert await client.ask_all([Set(key, key), Get(key)]) == [Ok(), Value(key)]
            assert await client.ask(Get(key)) == Value(key)

    async with serve(files.settings(disable_auth=True)) as running:
        context = files.client()
        clients = [await running.connect(context) for _ in range(2 * WAITING_MAX + 1)]
        await asyncio.gather(*(talk(one, b"%d" % number) for number, one in enumerate(clients)))


# On the compiled build, which checks the types of the error's fields.
@pytest.mark.medium
async def test_a_broken_record_closes_only_that_connection(files: Files) -> None:
    def talk(address: tuple[str, int]) -> None:
        connection = Connection(Role.CLIENT, ConnectionSettings())
        with (
            socket.create_connection(address, 30) as plain,
            files.client().wrap_socket(plain, server_hostname=address[0]) as client,
        ):
            client.sendall(connection.hello())
            assert client.recv(65_536)
            with socket.socket(fileno=os.dup(client.fileno())) as twin:
                twin.sendall(b"\x17\x03\x03\x00\x20" + bytes(32))
            with suppress(ConnectionError, ssl.SSLError):
                while client.recv(65_536):
                    pass

    async with serve(files.settings()) as running:
        other = await running.connect()
        await asyncio.to_thread(talk, running.address)
        assert "after the handshake: " in running.output.getvalue()
        assert await other.ask(Set(b"k", b"v")) == Ok()


async def test_wrong_and_half_finished_handshakes_do_not_affect_others(files: Files) -> None:
    settings = files.settings(max_connections=1, handshake_timeout_seconds=3)
    async with serve(settings) as running:
        # Nothing; the beginning of a record that never ends; another protocol.
        openings = [b"", b"\x16\x03\x01\x02\x00", b"SSH-2.0-OpenSSH_9.2\r\n"]
        bad_clients = [await asyncio.open_connection(*running.address) for _ in openings]
        for (_, writer), opening in zip(bad_clients, openings, strict=True):
            writer.write(opening)
        client = await running.connect()
        for reader, writer in bad_clients:
            # An alert at most, which is shorter than the header of a frame.
            assert len(await reader.read()) < 14
            writer.close()
        assert "TLS Handshake Failure: " in running.output.getvalue()
        assert await client.ask(Set(b"k", b"v")) == Ok()


def serial_of(client: WireClient) -> str:
    assert client.transport is not None
    return str(client.transport.get_extra_info("peercert")["serialNumber"])


async def test_a_reload_changes_the_certificate_of_new_connections(files: Files) -> None:
    async with serve(files.settings()) as running:
        old = await running.connect()
        assert (await facts(old))["security.last_tls_reload_success_at_ms"] == "none"
        files.issue(expires=SOON)
        running.server.reload()
        new = await running.connect()
        assert serial_of(old) != serial_of(new)
        assert await old.ask(Set(b"k", b"v")) == Ok()
        found = await facts(old)
        assert found["security.cert_days_remaining"] == "20"
        assert found["security.cert_not_after_ms"] == f"{int(SOON.timestamp())}000"
        assert found["security.last_tls_reload_success_at_ms"] != "none"
        assert "20 days; renew it" in running.output.getvalue()
        exposition = await old.ask(MetricsProm())
        assert isinstance(exposition, Value)
        assert b"\nvaylix_server_tls_certificate_remaining_days 20" in exposition.data


async def test_a_bad_new_certificate_leaves_the_old_one_in_service(files: Files) -> None:
    async with serve(files.settings()) as running:
        serial = serial_of(await running.connect())
        files.issue(expires=datetime.now(UTC))
        running.server.reload()
        client = await running.connect()
        assert serial_of(client) == serial
        found = await facts(client)
        assert (found["status"], found["ready"]) == ("degraded", "true")
        assert found["reason"].startswith("certificate_not_loaded: the previous certificate stays")
        assert found["security.last_tls_reload_failure_at_ms"] != "none"
        files.issue()
        running.server.reload()
        assert (await facts(client))["status"] == "ready"


@pytest.mark.medium
async def test_changed_files_are_loaded_without_a_signal(
    files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "POLL_SECONDS", 0.0)
    async with serve(files.settings()) as running:
        serial = serial_of(await running.connect())
        files.issue()
        while serial_of(await running.connect()) == serial:
            await asyncio.sleep(0.05)
        assert "files changed: the certificate is valid" in running.output.getvalue()


async def test_a_certificate_replaces_the_old_one_only_once_it_is_valid(files, monkeypatch):
    class Calendar(datetime):
        behind = timedelta(days=2)

        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) - cls.behind

    monkeypatch.setattr(tls, "POLL_SECONDS", 0.0)
    monkeypatch.setattr(tls, "datetime", Calendar)
    async with serve(files.settings()) as running:
        serial = serial_of(await running.connect())
        files.issue(begins=datetime.now(UTC) - timedelta(days=1))
        running.server.reload()
        client = await running.connect()
        assert serial_of(client) == serial
        assert "cert is not valid before" in (await facts(client))["reason"]
        Calendar.behind = timedelta()
        while (await facts(client))["status"] != "ready":
            await asyncio.sleep(0.05)
        assert serial_of(await running.connect()) != serial


async def test_a_start_with_a_certificate_that_is_not_valid_yet_warns(files):
    files.issue(begins=SOON)
    async with serve(files.settings()) as running:
        assert "clients refuse it until then" in running.output.getvalue()


def reissued(pem, issuer=AUTHORITY, *, expires=None, usages=None) -> bytes:
    """Return a certificate for the same name and key, with what trustme cannot set."""
    old = x509.load_pem_x509_certificate(pem)
    validity = old.not_valid_before_utc, expires or old.not_valid_after_utc
    draft = x509.CertificateBuilder(
        old.issuer, old.subject, old.public_key(), x509.random_serial_number(), *validity
    )
    for each in old.extensions:
        is_usage = usages and isinstance(each.value, x509.ExtendedKeyUsage)
        draft = draft.add_extension(
            x509.ExtendedKeyUsage(usages) if is_usage else each.value, each.critical
        )
    key = serialization.load_pem_private_key(issuer.private_key_pem.bytes(), None)
    return draft.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def without_client_auth(files):
    files.cert.write_bytes(reissued(files.cert.read_bytes(), usages=[x509.OID_SERVER_AUTH]))


def for_another_address(files):
    issued = AUTHORITY.issue_cert("127.0.0.2")
    issued.cert_chain_pems[0].write_to_path(files.cert)
    issued.private_key_pem.write_to_path(files.key)


def with_intermediate(files, expires):
    child = AUTHORITY.create_child_ca()
    files.issue(child)
    pem = child.cert_pem.bytes()
    files.cert.write_bytes(files.cert.read_bytes().replace(pem, reissued(pem, expires=expires)))


def node_settings(files, authority="tls_client_ca"):
    given = {"ssl": True, "tls_cert": files.cert, "tls_key": files.key, authority: files.ca}
    return LocalCluster(files.ca.parent, count=1, **given).nodes[0].settings


def problems_of(running):
    return running.server.services.problems.reason or ""


async def served_serial(running, issuer=AUTHORITY):
    context = Files.client(issuer)
    issuer.configure_trust(context)
    _, writer = await asyncio.open_connection(*running.address, ssl=context)
    serial = writer.get_extra_info("peercert")["serialNumber"]
    writer.transport.abort()
    return serial


YESTERDAY = datetime.now(UTC) - timedelta(days=1)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("spoil", "cause"),
    [
        (without_client_auth, "it needs clientAuth"),
        (for_another_address, "not valid for '127.0.0.1'"),
        (lambda files: files.issue(trustme.CA()), "unable to get local issuer"),
        (lambda files: with_intermediate(files, YESTERDAY), "expired"),
    ],
)
async def test_a_certificate_that_peers_refuse_replaces_no_working_one_and_stops_no_start(
    files, spoil, cause
):
    settings = node_settings(files)
    async with serve(settings) as running:
        serial = await served_serial(running)
        spoil(files)
        running.server.reload()
        assert "certificate_not_loaded" in problems_of(running)
        assert cause in problems_of(running)
        assert await served_serial(running) == serial
        while not (settings.data_dir / "cluster-state.json").exists():
            await asyncio.sleep(0.01)
    # Now only the directory knows the cluster and the address.
    bare = replace(
        settings, cluster_peers="", replication_advertise_addr=None, replication_role="standalone"
    )
    async with serve(bare) as running:
        assert "certificate_refused" in problems_of(running)
        assert cause in running.output.getvalue()
        running.server.reload()
        assert "certificate_not_loaded" not in problems_of(running), "it is no worse"
        files.issue()
        running.server.reload()
        assert "certificate_" not in problems_of(running)


@pytest.mark.parametrize("is_node", [False, True])
async def test_client_auth_is_needed_only_where_peers_ask_for_it(files, is_node):
    without_client_auth(files)
    alone = files.settings(tls_client_ca=files.ca)
    async with serve(node_settings(files, "tls_peer_ca") if is_node else alone) as running:
        assert "certificate_" not in problems_of(running)


@pytest.mark.medium
@pytest.mark.parametrize("is_at_once", [False, True])
async def test_the_authority_of_a_running_node_can_be_changed(files, is_at_once):
    new = trustme.CA()
    async with serve(node_settings(files)) as running:
        serial = await served_serial(running)
        for step in (
            lambda: new.cert_pem.write_to_path(files.ca, append=True),
            lambda: files.issue(new),
            lambda: new.cert_pem.write_to_path(files.ca),
        ):
            step()
            if not is_at_once:
                running.server.reload()
        running.server.reload()
        assert await served_serial(running, new) != serial
        assert "certificate_not_loaded" not in running.output.getvalue()
        assert ("give all nodes the new CA" in running.output.getvalue()) == is_at_once


@pytest.mark.parametrize("first", ["intermediate", "tls_client_ca", "tls_peer_ca"])
async def test_the_first_expiry_of_chain_and_authorities_counts(files, first):
    if first == "intermediate":
        with_intermediate(files, SOON)
    else:
        files.ca.write_bytes(reissued(files.ca.read_bytes(), expires=SOON))
    more = {} if first == "intermediate" else {first: files.ca}
    async with serve(files.settings(**more)) as running:
        found = await facts(await running.connect(files.client(AUTHORITY)))
        assert found["security.cert_not_after_ms"] == f"{int(SOON.timestamp())}000"
        assert "the CA certificate" in running.output.getvalue()


async def test_renewed_and_unused_expired_authorities_do_not_count(files):
    other, own = trustme.CA(), files.ca.read_bytes()
    unused = reissued(other.cert_pem.bytes(), other, expires=YESTERDAY)
    files.ca.write_bytes(unused + own + reissued(own, expires=SOON))
    async with serve(files.settings(tls_peer_ca=files.ca)) as running:
        assert int((await facts(await running.connect()))["security.cert_days_remaining"]) > 365


async def test_an_authority_counts_only_while_connections_rely_on_it(files, monkeypatch):
    class Calendar(datetime):
        ahead = timedelta()

        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) + cls.ahead

    monkeypatch.setattr(tls, "POLL_SECONDS", 0.0)
    monkeypatch.setattr(tls, "datetime", Calendar)
    unused, used = trustme.CA(), trustme.CA()
    with files.ca.open("ab") as bundle:
        bundle.write(reissued(unused.cert_pem.bytes(), unused, expires=SOON - timedelta(days=10)))
        bundle.write(reissued(used.cert_pem.bytes(), used, expires=SOON))
    async with serve(files.settings(tls_client_ca=files.ca)) as running:
        client = await running.connect(files.client(AUTHORITY))
        assert int((await facts(client))["security.cert_days_remaining"]) > 365
        await running.connect(files.client(used.create_child_ca()))
        assert (await facts(client))["security.cert_days_remaining"] == "20"
        for days, status in ((15, "ready"), (20, "ready"), (21, "degraded")):
            Calendar.ahead = timedelta(days=days)
            while running.server.services.metrics.certificate_days_left != max(0, 20 - days):
                await asyncio.sleep(0.02)
            running.server.reload()
            assert (await facts(client))["status"] == status
        assert "certificate_expired" in problems_of(running)


async def test_a_replaced_authority_does_not_count_for_its_open_connections(files):
    new = trustme.CA()
    files.ca.write_bytes(reissued(files.ca.read_bytes(), expires=SOON) + new.cert_pem.bytes())
    async with serve(files.settings(tls_client_ca=files.ca)) as running:
        client = await running.connect(files.client(AUTHORITY))
        assert (await facts(client))["security.cert_days_remaining"] == "20"
        files.issue(new)
        running.server.reload()
        assert int((await facts(client))["security.cert_days_remaining"]) > 365


def test_an_authority_is_forgotten_some_time_after_its_last_connection(files):
    use, encoded = AuthorityUse(), ssl.PEM_cert_to_DER_cert(files.ca.read_text())
    authority, context = x509.load_der_x509_certificate(encoded), files.client()
    use.trust([encoded], own=b"")
    use.observe(context)
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = [
        context.wrap_bio(back, there, server_hostname="127.0.0.1"),
        tls.server_context(files.settings()).wrap_bio(there, back, server_side=True),
    ]
    for step in range(3):
        with suppress(ssl.SSLWantReadError):
            sides[step % 2].do_handshake()
    use.refresh(SOON)
    sides.clear()
    use.refresh(SOON + RECENT)
    assert use.is_used(encoded, authority, SOON + RECENT)
    assert not use.is_used(encoded, authority, SOON + RECENT + timedelta(seconds=1))


@asynccontextmanager
async def two_nodes(directory, issuers, trusted):
    """Yield the nodes and their files. Each node has an issuer, and a list of trusted CAs."""
    async with AsyncExitStack() as stack:
        found = []
        for node, issuer, authorities in zip(
            LocalCluster(directory, count=2).nodes, issuers, trusted, strict=True
        ):
            (directory / f"{node.name}-tls").mkdir()
            own = Files(directory / f"{node.name}-tls")
            own.issue(issuer)
            own.ca.write_bytes(b"".join(each.cert_pem.bytes() for each in authorities))
            paths = {"tls_cert": own.cert, "tls_key": own.key, "tls_client_ca": own.ca}
            settings = replace(node.settings, ssl=True, **paths)
            found.append((await stack.enter_async_context(serve(settings)), own))
        yield found


async def wait_for_contact(*nodes):
    for running in nodes:
        while len(running.server.services.cluster.peer_contact().accepted_roles) < 2:
            await asyncio.sleep(0.01)


@pytest.mark.medium
async def test_nodes_may_trust_only_the_authorities_of_each_other(tmp_path, monkeypatch):
    one, two = trustme.CA(), trustme.CA()
    async with two_nodes(tmp_path, (one, two), ([two], [one, two])) as nodes:
        (first, first_files), (second, second_files) = nodes
        await wait_for_contact(first, second)
        monkeypatch.setattr(tls, "ACCEPTANCE_SECONDS", 0.0)
        first_files.issue(one)
        one.cert_pem.write_to_path(second_files.ca)
        for running in (first, second):
            running.server.reload()
            assert "certificate_" not in running.output.getvalue()
        for_another_address(first_files)
        first.server.reload()
        assert "not valid for '127.0.0.1'" in problems_of(first)


@pytest.mark.medium
async def test_a_node_keeps_the_authority_that_its_peers_need(tmp_path):
    async with two_nodes(tmp_path, [AUTHORITY] * 2, [[AUTHORITY]] * 2) as nodes:
        running, own = nodes[0]
        await wait_for_contact(running)
        trustme.CA().cert_pem.write_to_path(own.ca)
        running.server.reload()
        assert "certificate_not_loaded" in problems_of(running)


@pytest.mark.medium
async def test_a_node_that_its_peers_do_not_trust_is_degraded(tmp_path, monkeypatch):
    monkeypatch.setattr(tls, "POLL_SECONDS", 0.0)
    monkeypatch.setattr(tls, "ACCEPTANCE_SECONDS", 0.0)
    async with two_nodes(tmp_path, (trustme.CA(), AUTHORITY), [[AUTHORITY]] * 2) as nodes:
        while "certificate_refused" not in problems_of(nodes[0][0]):
            await asyncio.sleep(0.02)
        assert "certificate_refused" not in problems_of(nodes[1][0])


@pytest.mark.medium
async def test_nodes_that_trust_none_of_their_certificates_are_degraded(tmp_path, monkeypatch):
    monkeypatch.setattr(tls, "POLL_SECONDS", 0.0)
    monkeypatch.setattr(tls, "ACCEPTANCE_SECONDS", 0.0)
    async with two_nodes(tmp_path, [trustme.CA()] * 2, [[AUTHORITY]] * 2) as nodes:
        while not all("certificate_refused" in problems_of(running) for running, _ in nodes):
            await asyncio.sleep(0.02)


@pytest.mark.medium
async def test_a_failed_reload_is_repeated_and_audited_once(files, tmp_path, monkeypatch):
    read_bytes, refusals = Path.read_bytes, [PermissionError(13, "Permission denied")] * 2

    def read(path):
        # A mode would not stop root.
        if path == files.key and refusals:
            raise refusals.pop()
        return read_bytes(path)

    monkeypatch.setattr(tls, "POLL_SECONDS", 0.0)
    log = tmp_path / "audit.log"
    async with serve(files.settings(data_dir=tmp_path, audit_log_path=log)) as running:
        serial = await served_serial(running)
        files.issue()
        monkeypatch.setattr(Path, "read_bytes", read)
        running.server.reload()
        assert "Permission denied" in problems_of(running)
        while problems_of(running):
            await asyncio.sleep(0.05)
        assert await served_serial(running) != serial
    assert log.read_text().count('"result":"error"') == 1


@pytest.mark.medium
async def test_files_that_a_link_swaps_are_loaded(files, tmp_path, monkeypatch):
    def publish(name):
        (tmp_path / name).mkdir()
        Files(tmp_path / name)
        (tmp_path / "..next").symlink_to(name)
        (tmp_path / "..next").rename(tmp_path / "..data")

    monkeypatch.setattr(tls, "POLL_SECONDS", 0.0)
    publish("first")
    for path in (files.cert, files.key):
        path.unlink()
        path.symlink_to(f"..data/{path.name}")
    async with serve(files.settings()) as running:
        serial = await served_serial(running)
        publish("second")
        while "files changed" not in running.output.getvalue():
            await asyncio.sleep(0.05)
        assert await served_serial(running) != serial


async def test_the_options_of_a_socket_are_set_once(files: Files, monkeypatch) -> None:
    tuned = []
    monkeypatch.setattr(flow_control, "enable_keepalive", lambda *given: tuned.append(given))
    async with serve(files.settings()) as running:
        await running.connect()
        assert len(tuned) == 1
