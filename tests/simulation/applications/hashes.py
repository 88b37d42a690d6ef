import asyncio

from simulation.applications.base import Application, Counter
from simulation.node import OPERATOR, REDIS_PORT
from simulation.rules import require
from vaylix_client.errors import ClientError, NotSentError, OutcomeUnknownError

_TIMEOUT_SECONDS = 8


class Hashes(Application):
    """Counts in two fields of a hash and in a string, by MULTI on the Redis port of any node."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._counter = Counter(self.prefix + "count")
        self._hash = self.prefix + "hash"
        self._connections = {}

    async def step(self, host):
        key, kind = self._hash, self.draw.randrange(4)
        try:
            redis = self._connections.get(host.name) or await self._connect(host)
            if kind == 0:
                await redis.call(f"WATCH {key}")
                change = f"HSET {key} a {await self._read(redis) + 1}"
                await self._counter.add(self._count(redis, change, f"HINCRBY {key} b 1"))
            elif kind < 3:
                second = f"{'HINCRBY' if kind == 1 else 'HINCRBYFLOAT'} {key} b 1"
                await self._counter.add(self._count(redis, f"HINCRBY {key} a 1", second))
            await self._counter.read(self._read(redis))
        except ClientError:
            if redis := self._connections.pop(host.name, None):
                redis.close()
            raise

    async def verify(self, host):
        await self._counter.read_with(host.client)

    async def _connect(self, host):
        node = self.draw.choice([*self.site.nodes.values()])
        try:
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                streams = await asyncio.open_connection(node.host, REDIS_PORT)
        except OSError as error:
            raise _error(NotSentError, repr(error)) from None
        self._connections[host.name] = redis = _Redis(*streams)
        await redis.call("AUTH {} {}".format(*OPERATOR))
        return redis

    async def _count(self, redis, *commands):
        results = await redis.call("MULTI", *commands, f"INCR {self._counter.key}", "EXEC")
        if results is None:
            raise _error(NotSentError, "the watched hash has changed")
        require(int(results[-2]) == results[-1], "a transaction is atomic", commands, results)
        return results[-1]

    async def _read(self, redis):
        reply = await redis.call(f"HGETALL {self._hash}")
        fields = dict(zip(reply[::2], reply[1::2], strict=True))
        require(fields.get("a") == fields.get("b"), "a transaction is atomic", fields)
        return int(fields.get("a", 0))


class _Redis:
    """Raises the errors of the Python client, which say whether a write may have been applied."""

    def __init__(self, reader, writer):
        self._reader, self._writer, self.close = reader, writer, writer.close

    async def call(self, *commands):
        """Send a pipeline, and return its last reply."""
        self._writer.write("".join(f"{each}\r\n" for each in commands).encode())
        try:
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                replies = [await self._read() for _ in commands]
        except (OSError, EOFError) as error:
            raise _error(OutcomeUnknownError, repr(error)) from None
        if isinstance(replies[-1], ClientError):
            raise replies[-1]
        return replies[-1]

    async def _read(self):
        line = (await self._reader.readuntil(b"\r\n")).decode()
        kind, text = line[0], line[1:-2]
        if kind == "-":
            return _error(OutcomeUnknownError if "outcome unknown" in text else NotSentError, text)
        if kind in "+:":
            return int(text) if kind == ":" else text
        if text == "-1":
            return None
        if kind == "$":
            return (await self._reader.readexactly(int(text) + 2))[:-2].decode()
        return [await self._read() for _ in range(int(text))]


def _error(kind, message):
    return kind("RESP", kind.__name__, message)
