"""Clients of the Redis port and the HTTP port.

They raise the errors of the Python client, which say whether a write may have been applied.
"""

import asyncio
import json
from contextlib import closing

from simulation import audit_records
from simulation.node import HTTP_PORT, OPERATOR, REDIS_PORT
from vaylix_client.errors import ClientError, NotSentError, OutcomeUnknownError

_TIMEOUT_SECONDS = 8


class Redis:
    def __init__(self, reader, writer):
        self._reader, self._writer, self.close = reader, writer, writer.close

    @classmethod
    async def connect(cls, node, login=OPERATOR):
        try:
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                reader, writer = await asyncio.open_connection(node.host, REDIS_PORT)
        except OSError as error:
            raise client_error(NotSentError, repr(error)) from None
        redis, request = cls(reader, writer), audit_records.Request(writer.transport)
        try:
            await redis.call("AUTH {} {}".format(*login))
        except ClientError:
            redis.close()
            raise
        request.note_login(login[0])
        return redis

    async def call(self, *commands, seconds=_TIMEOUT_SECONDS):
        """Send a pipeline, and return its last reply."""
        self._writer.write("".join(f"{each}\r\n" for each in commands).encode())
        try:
            async with asyncio.timeout(seconds):
                replies = [await self._read() for _ in commands]
        except (OSError, EOFError) as error:
            raise client_error(OutcomeUnknownError, repr(error)) from None
        if isinstance(replies[-1], ClientError):
            raise replies[-1]
        return replies[-1]

    async def _read(self):
        line = (await self._reader.readuntil(b"\r\n")).decode()
        kind, text = line[0], line[1:-2]
        if kind == "-":
            return _refusal(text)
        if kind in "+:":
            return int(text) if kind == ":" else text
        if text == "-1":
            return None
        if kind == "$":
            return (await self._reader.readexactly(int(text) + 2))[:-2].decode()
        return [await self._read() for _ in range(int(text))]


async def call_http(node, method, path, body=None, seconds=_TIMEOUT_SECONDS):
    """Return the JSON of the answer, or None for 404, and its index."""
    content = "" if body is None else json.dumps(body)
    head = f"Host: {node.host}\r\nX-Consul-Token: {':'.join(OPERATOR)}\r\n"
    request = f"{method} /v1/{path} HTTP/1.1\r\n{head}Content-Length: {len(content)}\r\n\r\n"
    try:
        async with asyncio.timeout(seconds):
            reader, writer = await asyncio.open_connection(node.host, HTTP_PORT)
            with closing(writer):
                audited = audit_records.Request(writer.transport)
                writer.write((request + content).encode())
                first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
                fields = dict(line.lower().split(": ", 1) for line in lines)
                text = (await reader.readexactly(int(fields["content-length"]))).decode()
    except (OSError, EOFError) as error:
        raise client_error(OutcomeUnknownError, repr(error)) from None
    status = first.split()[1]
    if status not in {"200", "404", "409"}:
        raise _refusal(f"{status} {text}")
    audited.note_login(OPERATOR[0])
    return None if status == "404" else json.loads(text), int(fields.get("x-consul-index", 0))


def _refusal(text):
    return client_error(OutcomeUnknownError if "outcome unknown" in text else NotSentError, text)


def client_error(kind, message):
    return kind("PORT", kind.__name__, message)
