from simulation.applications.base import Application, Counter


class Counters(Application):
    """Counts by INCR, by ADD with a once key, and by compare-and-set."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._added, self._updated = (Counter(self.prefix + name) for name in ("added", "updated"))

    async def step(self, host):
        client, kind = host.client, self.draw.randrange(3)
        if kind == 0:
            await self._added.add(client.incr(self._added.key))
        elif kind == 1:
            await self._added.add(self._add_once(client))
        else:
            await self._updated.add(self._update(client))
        await self._added.read_with(client)

    async def verify(self, host):
        await self._added.read_with(host.client)
        await self._updated.read_with(host.client)

    async def _add_once(self, client):
        once = f"{self.prefix}once/{next(self.workload.numbers)}"
        return (await client.add(self._added.key, 1, once=once, once_timeout=20)).value

    async def _update(self, client):
        item = await client.update(self._updated.key, lambda old: str(int(old or 0) + 1))
        return int(item.value)
