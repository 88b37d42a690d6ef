"""Issues tokens and client certificates, and connects with them to each port of a server."""

import asyncio
import io
import json
import secrets
import ssl
import threading
import time
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

import vaylix_protocol as vtp
from support.resp import RespClient
from vaylix_server import Settings, hookimpl
from vaylix_server.app.server import compose
from vaylix_server.interfaces import AuthenticatorScheme, CredentialRefusedError, Identity
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.testing import WireClient

PASSWORD = "a-long-password-1"
PORTS = ["vtp2", "resp", "consul"]
SPIFFE = "spiffe://example.org/shop/web"
USERS = {"web": "certificate", SPIFFE: "certificate", "pod": "token", "ann": PASSWORD}
NEW_USERS = [
    vtp.CreateRole("shop"),
    *(vtp.GrantPermission(permission, "shop/*", "shop") for permission in ("read", "write")),
    *(vtp.CreateUser(name, how) for name, how in USERS.items()),
    *(vtp.GrantRole("shop", name) for name in USERS),
]


class Issuer:
    """A certificate authority, and the plugin for its tokens. `verify` waits for `is_open`."""

    def __init__(self, directory):
        self.directory = directory
        self.tokens, self.seen, self.is_open = {}, [], threading.Event()
        self.is_open.set()
        self._authority, self._key = trustme.CA(), ec.generate_private_key(ec.SECP256R1())
        self.ca = directory / "ca.pem"
        self._authority.cert_pem.write_to_path(self.ca)
        node = self.certificate("db1")
        self.tls = {"ssl": True, "tls_cert": node, "tls_key": node, "tls_client_ca": self.ca}

    @hookimpl
    def vaylix_authenticators(self):
        return [AuthenticatorScheme(name="test", open=lambda _url: self)]

    def verify(self, credential):
        self.seen.append(credential)
        self.is_open.wait()
        found = self.tokens.get(credential, CredentialRefusedError(f"unknown: {credential}"))
        if isinstance(found, BaseException):
            raise found
        return found

    def token(self, name="pod", seconds=3600):
        token = "eyJ" + ".".join(secrets.token_hex(12) for _ in range(3))
        self.tokens[token] = Identity(name, time.time() + seconds)
        return token

    def certificate(self, *names, uris=(), seconds=3600):
        """Return a file with a new certificate and its key. trustme cannot issue URIs."""
        authority = x509.load_pem_x509_certificate(self._authority.cert_pem.bytes())
        signer = serialization.load_pem_private_key(self._authority.private_key_pem.bytes(), None)
        now = datetime.now(UTC)
        others = [
            x509.IPAddress(ip_address("127.0.0.1")),
            *map(x509.UniformResourceIdentifier, uris),
        ]
        draft = x509.CertificateBuilder(
            authority.subject,
            x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name) for name in names]),
            self._key.public_key(),
            x509.random_serial_number(),
            now - timedelta(days=1),
            now + timedelta(seconds=seconds),
        ).add_extension(x509.SubjectAlternativeName(others), critical=not names)
        key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
        issued = draft.add_extension(key_id, critical=False).sign(signer, hashes.SHA256())
        pem, form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
        key = self._key.private_bytes(pem, form, serialization.NoEncryption())
        path = self.directory / f"{issued.serial_number}.pem"
        path.write_bytes(issued.public_bytes(pem) + key)
        return path

    def context(self, *names, **options):
        context = ssl.create_default_context(cafile=self.ca)
        context.load_cert_chain(self.certificate(*names, **options))
        return context

    @asynccontextmanager
    async def serve(self, name="a", *, creates_users=True, plugins=(), **settings):
        """Run a server with both logins on all ports."""
        usual = self.tls | {
            "port": 0,
            "data_dir": self.directory / name / "data",
            "listen": "resp=127.0.0.1:0,consul=127.0.0.1:0",
            "password": PASSWORD,
            "authenticator": "test://",
            "tls_client_user": "cn",
        }
        output = io.StringIO()
        own = Settings(**usual | settings)
        server = compose(own, extra_plugins=[self, *plugins], log=EventLog(output))
        async with server, AsyncExitStack() as connections:
            running = LoginServer(server, output, self.context("db1"), connections)
            running.admin = await running.login("vaylix", own.password)
            if creates_users:
                await running.change(*NEW_USERS)
            yield running


class LoginServer:
    """A running server. By default its clients have a certificate that names no user."""

    def __init__(self, server, output, tls, connections):
        self.server, self.output, self._tls, self._connections = server, output, tls, connections

    def port(self, name):
        listener = self.server.listener if name == "vtp2" else self.server.listener_of(name)
        return int(listener.address.rpartition(":")[2])

    async def connect(self, name, tls=None):
        target = {"host": "127.0.0.1", "port": self.port(name), "ssl": tls or self._tls}
        if name == "vtp2":
            _, client = await asyncio.get_running_loop().create_connection(WireClient, **target)
            self._connections.callback(client.transport.abort)
            await client.say_hello()
            return client
        reader, writer = await asyncio.open_connection(**target)
        self._connections.callback(writer.close)
        self._connections.callback(writer.transport.abort)
        return (RespClient if name == "resp" else HttpLink)(reader, writer)

    async def login(self, user, secret):
        client = await self.connect("vtp2")
        assert await client.ask(vtp.Auth(user, secret)) == vtp.Ok()
        return client

    async def change(self, *commands):
        assert await self.admin.ask_all(commands) == [vtp.Ok()] * len(commands)

    async def writable(self, tls=None, login=(), key="shop/a"):
        """Return the ports that accept the login, if there is one, and a write."""

        async def works(name):
            client = await self.connect(name, tls)
            if name == "consul":
                return await client.status("PUT", key, ":".join(login)) == 200
            if name == "resp":
                is_in = not login or await client.ask(["AUTH", *login]) == "OK"
                return is_in and await client.ask(["SET", key, "1"]) == "OK"
            is_in = not login or await client.ask(vtp.Auth(*login)) == vtp.Ok()
            return is_in and await client.ask(vtp.Set(key.encode(), b"1")) == vtp.Ok()

        served = f"vtp2,{self.server.settings.listen}"
        return [name for name in PORTS if name in served and await works(name)]

    def audit_text(self):
        return (self.server.settings.data_dir / "audit.log").read_text()

    def audited_logins(self):
        records = map(json.loads, self.audit_text().splitlines())
        return [record["details"] for record in records if record["event_type"] == "auth"]


class HttpLink:
    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer

    async def status(self, method, key, token=""):
        header = f"Authorization: Bearer {token}\r\n" if token else ""
        self.writer.write(f"{method} /v1/kv/{key} HTTP/1.1\r\nHost: db\r\n{header}\r\n".encode())
        words = (await self.reader.readuntil(b"\r\n\r\n")).lower().split()
        await self.reader.readexactly(int(words[words.index(b"content-length:") + 1]))
        return int(words[1])


@pytest.fixture
def issuer(tmp_path):
    made = Issuer(tmp_path)
    yield made
    made.is_open.set()
