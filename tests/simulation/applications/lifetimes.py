from dataclasses import dataclass, field

from simulation.applications.base import Application
from simulation.rules import require
from simulation.world.loop import unix_time
from vaylix_client import Call
from vaylix_client.aio import Client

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
    # The servers that ran when the write began.
    processes: set = field(repr=False)
    was_absent: bool = False


class Lifetimes(Application):
    """Writes keys that expire, renews some, and reads them around that time."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._lifetimes = []
        # The most that log time was seen behind the real time.
        self._lag_seconds = 0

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
        began, processes = unix_time(), self._processes()
        await client.set(key, "1", ex=seconds)
        if self.draw.random() < 0.4:
            began, seconds = unix_time(), seconds + 8
            if not await client.expire(key, seconds):
                return
        ends = began + seconds * (1 - _TOLERANCE), unix_time() + seconds * (1 + _TOLERANCE)
        self._lifetimes.append(_Lifetime(key, began, *ends, processes))

    async def _read(self, client, life):
        began, was_absent = unix_time(), life.was_absent
        item, log_time = await client.execute(_read_with_time(life.key))
        self._lag_seconds = max(self._lag_seconds, began - log_time)
        if not item.value:
            earliest_end = life.earliest_end - self._skipped_seconds(life)
            require(unix_time() > earliest_end, "no key expires early", life, unix_time())
            life.was_absent = True
            return
        require(not was_absent, "an expired key stays absent", life)
        # "If that message was late, log time falls behind by its delay."
        if not self.site.had_outage(life.written_at):
            require(began < life.latest_end + _DELAY_SECONDS, "a key expires in time", life, began)

    def _processes(self):
        return {node.process for node in self.site.running}

    def _skipped_seconds(self, life):
        """Log time jumps to the wall clock if the restarted nodes reach none that has run on."""
        may_have_jumped = 2 * len(life.processes & self._processes()) < len(life.processes)
        return self._lag_seconds if may_have_jumped else 0


def _read_with_time(key):
    call = Client.read(key)
    return Call(
        call.command, lambda reply: (call.decode(reply), reply.now_ms / 1000), call.reads_only
    )
