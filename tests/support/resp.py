"""A minimal client of the Redis protocol, a server with a RESP port, and a real Valkey."""

import asyncio
import shutil
import subprocess
import tempfile
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from vaylix_resp._commands._table import find_command
from vaylix_resp._wire.values import Error
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory


@dataclass(frozen=True)
class Failure:
    """An error reply."""

    text: str

    @property
    def word(self):
        return self.text.partition(" ")[0]


@dataclass(frozen=True)
class Other:
    """A reply of a type that tests rarely look into; `kind` is its first byte."""

    kind: bytes
    content: object


# RESP2's reply to an EXEC whose watched key has changed.
NULL_ARRAY = Other(b"*", None)


def words_of(command):
    """Return the arguments of a command: text with spaces, or a sequence."""
    words = command.split(" ") if isinstance(command, str) else command
    return [word if isinstance(word, bytes) else str(word).encode() for word in words]


def encoded(command):
    words = words_of(command)
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in words)


def evaluated(excerpt, command):
    """Return the reply to a command on an `Excerpt`."""
    arguments = words_of(command)
    try:
        return excerpt.evaluate(find_command(arguments), arguments)
    except Error as error:
        return error


class RespClient:
    """Replies are `str` for a simple string, `bytes`, `int`, None, `list`, `dict` or `Failure`."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer

    def send(self, *commands):
        self.writer.write(b"".join(map(encoded, commands)))

    async def ask(self, command):
        self.send(command)
        return await self.receive()

    async def ask_all(self, *commands):
        """Send commands in one write, and return all replies."""
        self.send(*commands)
        return [await self.receive() for _ in commands]

    async def receive(self):
        line = await self.reader.readuntil(b"\r\n")
        kind, text = line[:1], line[1:-2].decode(errors="replace")
        if kind in b"+-":
            return text if kind == b"+" else Failure(text)
        if kind == b":":
            return int(text)
        if kind == b"_" or text == "-1":
            return NULL_ARRAY if kind == b"*" else None
        if kind in b"$=":
            data = (await self.reader.readexactly(int(text) + 2))[:-2]
            return data if kind == b"$" else Other(kind, data)
        if kind == b"%":
            return {await self.receive(): await self.receive() for _ in range(int(text))}
        if kind in b"*~":
            items = [await self.receive() for _ in range(int(text))]
            return items if kind == b"*" else Other(kind, items)
        return Other(kind, text)


class RespServer:
    """A server in this process. `memory` is its `MemoryServer`, for VTP2."""

    def __init__(self, memory):
        self.memory = memory
        self.clients = []

    def connect(self):
        self.clients.append(RespClient(*self.memory.open_stream("resp")))
        return self.clients[-1]

    async def login(self, user="vaylix", password="vaylix"):
        client = self.connect()
        assert await client.ask(["AUTH", user, password]) == "OK"
        return client


@asynccontextmanager
async def serve_resp(directory, **settings):
    async with serve_in_memory(
        directory, Settings(listen="resp=127.0.0.1:0", **settings)
    ) as memory:
        server = RespServer(memory)
        try:
            yield server
        finally:
            for client in server.clients:
                client.writer.close()


async def connect_twice(stack, address):
    """Return two clients of a TCP port, which an `ExitStack` closes."""
    streams = [await asyncio.open_connection(*address) for _ in range(2)]
    return [RespClient(reader, stack.enter_context(closing(writer))) for reader, writer in streams]


async def login_with(server, **patterns):
    """Log in a new user who has each permission on one pattern."""
    password = "a-long-password-1"
    grants = [vtp.GrantPermission(name, pattern, "app") for name, pattern in patterns.items()]
    commands = [vtp.CreateUser("ann", password), vtp.CreateRole("app"), *grants]
    admin = await server.memory.login()
    assert set(await admin.ask_all([*commands, vtp.GrantRole("app", "ann")])) == {vtp.Ok()}
    return await server.login("ann", password)


class Valkey:
    def __init__(self, path):
        self.path = path
        self.clients = []

    async def connect(self):
        self.clients.append(RespClient(*await asyncio.open_unix_connection(self.path)))
        return self.clients[-1]


@asynccontextmanager
async def serve_valkey():
    """Run an empty Valkey that has no TCP port; skip the test if there is none on PATH."""
    program = shutil.which("valkey-server")
    if program is None:
        pytest.skip("valkey-server is not installed")
    # Not below `tmp_path`, which can be too long for the address of a socket.
    with tempfile.TemporaryDirectory() as directory:
        valkey = Valkey(Path(directory, "socket"))
        process = await asyncio.create_subprocess_exec(
            *(
                program,
                "--port",
                "0",
                "--unixsocket",
                valkey.path,
                "--save",
                "",
                # Otherwise a long value makes the order of a hash's fields random.
                "--hash-max-listpack-value",
                "10000",
            ),
            cwd=directory,
            stdout=subprocess.PIPE,
        )
        try:
            while b"Ready to accept" not in (line := await process.stdout.readline()):
                assert line, "Valkey has ended"
            yield valkey
        finally:
            for client in valkey.clients:
                client.writer.close()
            with suppress(ProcessLookupError):
                process.kill()
            await process.communicate()
