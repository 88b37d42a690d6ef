"""The wire protocol of plugins.md, with commands that use the rest of the interface."""

from __future__ import annotations

import asyncio
from functools import partial

import vaylix_protocol as vtp
from support.manual import plugin_example
from vaylix_server import hookimpl
from vaylix_server.wire_protocols import Answer, Pause, WireProtocol, WireSetting

EXAMPLE = vars(plugin_example("LineCodec"))
LineCodec = EXAMPLE["LineCodec"]


class AppendingCodec(LineCodec):
    """Adds APPEND, as a READ and a guarded ATOMIC, and LOGOUT."""

    def decode(self, words):
        match words:
            case [b"APPEND", key, value]:
                return Pause(partial(self.append, key, value))
            case [b"LOGOUT"]:
                return Pause(self.log_out)
        return super().decode(words)

    def log_out(self, resume) -> None:
        self.client.log_out()
        resume([Answer(b"OK\n")])

    def append(self, key, value, resume) -> None:
        def finish(reply) -> None:
            self.client.record("APPEND", reply if isinstance(reply, vtp.ErrorReply) else None)
            resume([Answer(self.send_reply(b"", reply))])

        def write(reply) -> None:
            if isinstance(reply, vtp.ErrorReply):
                finish(reply)
                return
            (item,) = reply.items
            guard = vtp.RevisionGuard(key, item.revision, item.expires_at_ms)
            change = vtp.Set(key, (item.value or b"") + value)
            self.client.submit(vtp.Atomic((guard,), (change,)), finish)

        if refusal := self.client.refusal(vtp.Set(key, value)):
            finish(refusal)
        else:
            self.client.submit(vtp.Read((key,)), write)


class Lines:
    """The plugin, and its service. It keeps the `Client` of each connection."""

    def __init__(self, codec=AppendingCodec) -> None:
        self._codec = codec
        self.clients = []
        self.steps = []

    @hookimpl
    def vaylix_wire_protocols(self) -> list[WireProtocol]:
        echo = WireSetting(name="echo", choices=("on", "off"), default="on", help="Repeat input.")
        return [
            WireProtocol(
                name="lines", new_codec=self._connect, settings=(echo,), new_service=self._prepare
            )
        ]

    def _connect(self, client, service):
        assert service is self
        self.clients.append(client)
        return self._codec(client)

    def _prepare(self, context):
        self.context = context
        return self

    async def start(self) -> None:
        self.steps.append("start")

    async def stop(self) -> None:
        self.steps.append(("stop", [client.is_connected for client in self.clients]))


class LineClient:
    """Returns each reply without its line end, and an error as its code."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    def close(self) -> None:
        self.writer.transport.abort()

    def send(self, *lines: str | bytes) -> None:
        encoded = [line.encode() if isinstance(line, str) else line for line in lines]
        self.writer.write(b"\n".join(encoded) + b"\n")

    async def receive(self) -> str:
        line = (await self.reader.readline()).decode().strip()
        return line.split()[1] if line.startswith("ERROR") else line

    async def ask(self, *lines: str | bytes) -> list[str]:
        self.send(*lines)
        return [await self.receive() for _ in lines]


async def submitted(client, command):
    """Return the reply to `Client.submit`."""
    reply = asyncio.get_running_loop().create_future()
    client.submit(command, reply.set_result)
    return await reply
