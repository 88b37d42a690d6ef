import asyncio

from simulation.applications.base import Application, Counter, increment_together
from simulation.rules import expect, require
from vaylix_client.errors import ClientError


class Watches(Application):
    """Changes two keys together, while each host watches their prefix."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._keys = self.prefix + "one", self.prefix + "other"
        self._counter = Counter(self._keys[0])
        self._seen = {}

    async def step(self, host):
        await self._counter.add(increment_together(host.client, *self._keys))

    async def run_in_background(self, host):
        while True:
            try:
                await self._watch(host)
            except ClientError as error:
                # Before its first result, a watch fails like any other call.
                require(host.name not in self._seen, "a watch outlasts each fault", error)
            await asyncio.sleep(1)

    async def _watch(self, host):
        async for items in host.client.watch_prefix(self.prefix):
            values = {item.key: int(item.value) for item in items}
            one, other = (values.get(key, 0) for key in self._keys)
            require(one == other, "a watch sees whole transactions", values)
            self._counter.observe(one, self._seen.get(host.name, 0))
            self._seen[host.name] = one

    async def verify(self, host):
        await self._counter.read_with(host.client)
        present = int((await host.client.read(self._keys[0])).value or 0)
        seen = [self._seen.get(each.name) for each in self.workload.served_hosts]
        expect(set(seen) == {present}, "a watch sees the last change", seen, "not", present)
