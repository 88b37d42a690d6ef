import asyncio
from collections import defaultdict

from simulation.applications.base import Application, Counter, increment_together
from simulation.rules import expect, require
from vaylix_client.errors import ClientError

_KINDS = "key", "prefix"


class Watches(Application):
    """Changes two keys together, while each host watches their prefix, and one of them."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._keys = self.prefix + "one", self.prefix + "other"
        self._counter = Counter(self._keys[0])
        self._seen = {}
        # By host: the result of its client's last write.
        self._written = defaultdict(int)

    async def step(self, host):
        value = await self._counter.add(increment_together(host.client, *self._keys))
        self._written[host.name] = value

    async def run_in_background(self, host):
        await asyncio.gather(*(self._keep_watching(host, kind) for kind in _KINDS))

    async def _keep_watching(self, host, kind):
        while True:
            try:
                await self._watch(host, kind)
            except ClientError as error:
                # Before its first result, a watch fails like any other call.
                require((host.name, kind) not in self._seen, "a watch outlasts each fault", error)
            await asyncio.sleep(1)

    async def _watch(self, host, kind):
        client, is_prefix = host.client, kind == "prefix"
        watch = client.watch_prefix(self.prefix) if is_prefix else client.watch(self._keys[0])
        is_fresh = True
        async with watch:
            while True:
                # A stream may lag behind other clients, unless the caller has been away.
                low = max(self._seen.get((host.name, kind), 0), self._written[host.name])
                if is_fresh or not self.site.has_history:
                    low = self._counter.low
                state = await watch.next()
                value = self._value_of_prefix(state) if is_prefix else int(state.value or 0)
                require(value >= low, "a watch gives no older state", kind, value, "below", low)
                self._counter.observe(value, low)
                self._seen[host.name, kind] = value
                # A slow reader misses changes.
                is_fresh = self.draw.choice((False, False, True))
                await asyncio.sleep(1 if is_fresh else 0)

    def _value_of_prefix(self, items):
        values = {item.key: int(item.value) for item in items}
        one, other = (values.get(key, 0) for key in self._keys)
        require(one == other, "a watch sees whole transactions", values)
        return one

    async def verify(self, host):
        await self._counter.read_with(host.client)
        present = int((await host.client.read(self._keys[0])).value or 0)
        seen = [
            self._seen.get((host.name, kind))
            for host in self.workload.served_hosts
            for kind in _KINDS
        ]
        expect(set(seen) == {present}, "a watch sees the last change", seen, "not", present)
