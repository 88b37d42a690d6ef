from simulation.applications.base import Application, Counter
from simulation.ports import Redis, client_error
from simulation.rules import require
from vaylix_client.errors import ClientError, NotSentError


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
        self._connections[host.name] = redis = await Redis.connect(node)
        return redis

    async def _count(self, redis, *commands):
        results = await redis.call("MULTI", *commands, f"INCR {self._counter.key}", "EXEC")
        if results is None:
            raise client_error(NotSentError, "the watched hash has changed")
        require(int(results[-2]) == results[-1], "a transaction is atomic", commands, results)
        return results[-1]

    async def _read(self, redis):
        reply = await redis.call(f"HGETALL {self._hash}")
        fields = dict(zip(reply[::2], reply[1::2], strict=True))
        require(fields.get("a") == fields.get("b"), "a transaction is atomic", fields)
        return int(fields.get("a", 0))
