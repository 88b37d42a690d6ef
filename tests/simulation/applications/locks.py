import asyncio

from simulation import log_time
from simulation.applications.base import Application, Counter, increment_together
from simulation.rules import require
from vaylix_client.errors import ConflictError


class Locks(Application):
    """Takes one lock, and counts under it with fencing."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._counter = Counter(self.prefix + "count")
        # The TTL of each held lock.
        self._holders = {}
        self._token_of_count = {}

    async def step(self, host):
        ttl = self.draw.choice((3, 5, 15))
        async with host.client.lock(self.prefix + "lock", ttl=ttl, wait=3) as lock:
            if not lock.lost.is_set():
                highest = self.workload.highest_token
                require(lock.token > highest, "fencing tokens grow", lock.token, "after", highest)
                require(all(map(self._may_be_gone, self._holders)), "a lock has one holder")
                self.workload.highest_token = lock.token
            self._holders[lock] = ttl
            try:
                for _ in range(self.draw.choice((1, 3, 12))):
                    if not self.workload.is_paused:
                        await asyncio.sleep(self.draw.uniform(0, 1.5))
                        await self._count(host.client, lock)
            except ConflictError:
                require(self._may_be_gone(lock), "a holder knows before its lock is gone")
            finally:
                del self._holders[lock]

    async def verify(self, host):
        await self._counter.read_with(host.client)

    def _may_be_gone(self, lock):
        return lock.lost.is_set() or log_time.may_have_freed_lock(self._holders[lock])

    async def _count(self, client, lock):
        is_stale = lock.token < self.workload.highest_token
        count = await self._counter.add(increment_together(client, self._counter.key, lock=lock))
        self._token_of_count[count] = lock.token
        tokens = [token for _, token in sorted(self._token_of_count.items())]
        require(not is_stale and tokens == sorted(tokens), "fencing stops an earlier holder")
