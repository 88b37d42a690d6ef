from dataclasses import dataclass

from simulation import log_time
from simulation.applications.base import Application, value_of
from simulation.rules import require
from simulation.world.loop import unix_time

# The servers count in milliseconds, and their time may run 1 % faster or slower.
_TOLERANCE = 0.02
# The delay of a message on a working link, which a failover adds to a lifetime.
_DELAY_SECONDS = 0.15


@dataclass
class _Lifetime:
    key: str
    written_at: float
    earliest_end: float
    latest_end: float
    was_absent: bool = False


class Lifetimes(Application):
    """Writes keys that expire, renews some, and reads them around that time."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._lifetimes = []

    async def step(self, host):
        if not self._lifetimes or self.draw.random() < 0.3:
            await self._write(host.client)
        else:
            await self._read(host.client, self.draw.choice(self._lifetimes[-5:]))

    async def verify(self, host):
        for life in self._lifetimes[-5:]:
            await self._read(host.client, life)

    async def _write(self, client):
        key, seconds = f"{self.prefix}{next(self.workload.numbers)}", self.draw.choice((1, 2, 6))
        began = unix_time()
        await client.set(key, "1", ex=seconds)
        if self.draw.random() < 0.4:
            began, seconds = unix_time(), seconds + 8
            if not await client.expire(key, seconds):
                return
        ends = began + seconds * (1 - _TOLERANCE), unix_time() + seconds * (1 + _TOLERANCE)
        self._lifetimes.append(_Lifetime(key, began, *ends))

    async def _read(self, client, life):
        began, was_absent = unix_time(), life.was_absent
        if not await value_of(client, life.key):
            end = life.earliest_end - log_time.skipped_seconds(unix_time() - life.written_at)
            require(unix_time() > end, "no key expires early", life, unix_time())
            life.was_absent = True
            return
        require(not was_absent, "an expired key stays absent", life)
        # "If that message was late, log time falls behind by its delay."
        if not self.site.had_outage(life.written_at):
            require(began < life.latest_end + _DELAY_SECONDS, "a key expires in time", life, began)
