import asyncio

from simulation.applications.base import Application, value_of
from simulation.rules import require
from simulation.world.loop import loop

EVICTING_QUOTAS = "pages/*=8000:evict,pages/sessions/*=1GiB"
# A burst takes more than the whole cache.
_BURST_KEYS, _PAGE = 6, "x" * 1500
# Of locks and once keys.
_LIFETIME_SECONDS = 15


class Pages(Application):
    """Overfills a cache that evicts, if the site has one, beside keys that must stay."""

    pause_seconds = 4.0

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._kept = set()

    async def step(self, host):
        client, began = host.client, loop.now
        name = f"{self.prefix}{next(self.workload.numbers)}"
        kind = self.draw.choice(("session", "lock", "once key"))
        if kind == "session":
            key = self.draw.choice(("pages/sessions/", "pages-beside/")) + name
            await client.set(key, "kept")
            self._kept.add(key)
            await self._burst(client)
        elif kind == "lock":
            async with client.lock(f"pages/{name}", ttl=_LIFETIME_SECONDS, wait=3):
                await self._outlives_a_burst(client, f"pages/{name}", kind, began)
        else:
            await client.add(self.prefix + "count", 1, once=f"pages/{name}", once_timeout=20)
            await self._outlives_a_burst(client, f"pages/{name}", kind, began)

    async def verify(self, host):
        for key in sorted(self._kept):
            require(await value_of(host.client, key), "no key outside a cache is evicted", key)

    async def _burst(self, client):
        numbers = self.draw.sample(range(100), _BURST_KEYS)
        await client.mset({f"pages/{number}": _PAGE for number in numbers})

    async def _outlives_a_burst(self, client, key, kind, began):
        await self._burst(client)
        await asyncio.sleep(0.3)
        value = await value_of(client, key)
        may_have_expired = loop.now - began > _LIFETIME_SECONDS / 2
        require(value or may_have_expired, f"no {kind} is evicted", key)
