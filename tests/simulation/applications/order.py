import asyncio
from contextlib import suppress

from simulation.applications.base import Application, value_of
from simulation.rules import require


class Order(Application):
    """Gives a write up, and overwrites it. A standalone server does not promise this order."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._expected = {}

    async def step(self, host):
        await self.verify(host)
        if self.site.is_standalone:
            return
        self._expected.pop(host.name, None)
        key, value = self.prefix + host.name, b"%d" % next(self.workload.numbers)
        with suppress(TimeoutError):
            async with asyncio.timeout(self.draw.random() ** 4):
                await host.client.set(key, "given up")
        await host.client.set(key, value)
        if not self.site.is_standalone:
            self._expected[host.name] = value

    async def verify(self, host):
        if expected := self._expected.get(host.name):
            found = await value_of(host.client, self.prefix + host.name)
            require(found == expected, "no timed-out write applies late", host.name, found)
