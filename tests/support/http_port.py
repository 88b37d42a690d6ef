"""A minimal HTTP client, and a server with the port of vaylix-consul."""

import asyncio
import base64
import json
from contextlib import asynccontextmanager
from dataclasses import dataclass

import vaylix_protocol as vtp
from vaylix_server import Settings
from vaylix_server.testing import serve_in_memory

LISTEN = "consul=127.0.0.1:0"
ADMIN = "vaylix:vaylix"
PASSWORD = "a-long-password-1"


@dataclass(frozen=True)
class Reply:
    status: int
    headers: dict
    body: bytes

    @property
    def json(self):
        assert self.status in {200, 409}, self
        return json.loads(self.body)

    @property
    def index(self):
        return int(self.headers["x-consul-index"])


def request(line, body=b"", *headers, token=ADMIN):
    """Return the bytes for a line such as `GET kv/a`. A body that is not bytes becomes JSON."""
    method, path = line.split(" ")
    body = body if isinstance(body, bytes) else json.dumps(body).encode()
    lines = [f"{method} /v1/{path} HTTP/1.1", *headers]
    lines += [f"X-Consul-Token: {token}"] * bool(token)
    lines += [f"Content-Length: {len(body)}"] * bool(body)
    return "\r\n".join([*lines, "", ""]).encode() + body


def operation(verb, key, value=b"", **fields):
    return {"KV": {"Verb": verb, "Key": key, "Value": base64.b64encode(value).decode(), **fields}}


class HttpClient:
    def __init__(self, reader, writer, token=ADMIN):
        self.reader, self.writer, self.token = reader, writer, token

    def send(self, line, body=b"", *headers):
        self.writer.write(request(line, body, *headers, token=self.token))

    async def receive(self):
        # Shorter than one WAIT, so that a query which misses its change fails.
        async with asyncio.timeout(50):
            first, *lines = (
                (await self.reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
            )
            headers = dict(line.lower().split(": ", 1) for line in lines)
            body = await self.reader.readexactly(int(headers.get("content-length", 0)))
        return Reply(int(first.split()[1]), headers, body)

    async def ask(self, line, body=b"", *headers):
        self.send(line, body, *headers)
        return await self.receive()

    async def put(self, path, body=b""):
        return (await self.ask(f"PUT {path}", body)).json

    async def entry(self, key):
        reply = await self.ask(f"GET kv/{key}")
        return None if reply.status == 404 else reply.json[0]

    async def session(self, **fields):
        return (await self.put("session/create", fields))["ID"]

    async def block(self, path):
        """Send a query for the next change of `path`, which has a `?`; return the present index."""
        index = (await self.ask(f"GET {path}")).index
        self.send(f"GET {path}&index={index}")
        return index


async def waiting(server, count):
    """Return when so many queries are blocked."""
    async with asyncio.timeout(50):
        while server.services.metrics.connections_waiting != count:
            await asyncio.sleep(0.005)


class HttpServer:
    """A server in this process. `admin` is a VTP2 client, and `client` one of HTTP."""

    def __init__(self, memory, admin):
        self.memory, self.admin, self.services = memory, admin, memory.server.services
        self.clients = []
        self.client = self.connect()

    def connect(self, token=ADMIN):
        self.clients.append(HttpClient(*self.memory.open_stream("consul"), token))
        return self.clients[-1]

    async def user(self, **patterns):
        """Connect as the new user ann of the role app. Spaces separate her patterns."""
        commands = [
            vtp.CreateUser("ann", PASSWORD),
            vtp.CreateRole("app"),
            vtp.GrantRole("app", "ann"),
        ]
        for name, listed in patterns.items():
            commands += [vtp.GrantPermission(name, pattern, "app") for pattern in listed.split()]
        assert set(await self.admin.ask_all(commands)) == {vtp.Ok()}
        return self.connect(f"ann:{PASSWORD}")

    async def expiries(self):
        page = await self.admin.ask(vtp.ReadPrefix(b""))
        return {item.key.decode(): item.expires_at_ms for item in page.items}

    async def age(self, ms):
        """Bring every expiry forward, as if this much time had passed."""
        ends = (await self.expiries()).items()
        moves = [vtp.ExpireMs(key.encode(), end - ms, True) for key, end in ends if end]
        assert (await self.admin.ask(vtp.Atomic((), tuple(moves)))).succeeded

    async def fill(self, prefix, count, value=b"v"):
        pairs = [(f"{prefix}{number:05}".encode(), value) for number in range(count)]
        step = min(250, 500_000 // len(value))
        for start in range(0, count, step):
            assert await self.admin.ask(vtp.MSet(tuple(pairs[start : start + step]))) == vtp.Ok()


@asynccontextmanager
async def serve_http(directory, **settings):
    settings = {"listen": LISTEN, "handshake_timeout_seconds": 300} | settings
    async with serve_in_memory(directory, Settings(**settings)) as memory:
        server = HttpServer(memory, await memory.login())
        try:
            yield server
        finally:
            for client in server.clients:
                client.writer.transport.abort()
    assert "failed with" not in memory.output.getvalue()
    assert server.services.budget.reserved_bytes == 0
