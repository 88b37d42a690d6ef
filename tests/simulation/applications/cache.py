from simulation.applications.base import Application
from simulation.rules import require
from vaylix_client.errors import QuotaExceededError

QUOTA = "cache/*=10000"
# Together they take twice the quota.
_KEY_COUNT, _VALUE = 10, "x" * 2000


class Cache(Application):
    """Fills a prefix up to its memory quota, if the site has one."""

    def __init__(self, workload, prefix):
        super().__init__(workload, prefix)
        # A quota has one prefix for all runs.
        self._keys = [f"cache/{number}" for number in range(_KEY_COUNT)]
        self._has_quota = QUOTA in self.site.flags.get("memory-quotas", "")

    async def step(self, host):
        key, kind = self.draw.choice(self._keys), self.draw.randrange(6)
        if kind == 0:
            await host.client.delete(key)
        elif kind == 1:
            await host.client.expire(key, 2)
        else:
            await self._store(host.client, key)

    async def verify(self, host):
        if self._has_quota and self.site.accepts_writes:
            # So that each check counts removals, too.
            await host.client.delete(*self._keys[:2])
            stored = [await self._store(host.client, key) for key in self._keys]
            require(not all(stored), "a full prefix refuses growth", host.name)

    async def _store(self, client, key):
        try:
            await client.set(key, _VALUE)
        except QuotaExceededError as error:
            is_due = self._has_quota and "for cache/* is reached" in error.message
            require(is_due, "only its quota refuses the cache", error)
            return False
        return True
