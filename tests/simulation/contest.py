"""Programs that contend for a lock, and the promises about its holders and its waiters.

1. A lock has one holder, and fencing tokens grow.
2. A free lock with a live waiter is taken. A waiter is live if its process runs, it reaches a node
   that serves, and it waits without a time limit.

The limit for the second promise is far below the 1.5 s after which a client repeats its WAIT. That
repetition would hide a lost wake-up.
"""

import asyncio
import os
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

import vaylix_client
import vaylix_protocol as vtp
from simulation import log_time
from simulation.node import OPERATOR, RefusedError
from simulation.reached import State, reach
from simulation.rules import require
from simulation.world.journal import journal
from simulation.world.loop import Process, loop
from simulation.world.network import network
from vaylix_client.errors import ClientError

TTL_SECONDS = 2
# The time for which the leader reserves a free lock for a waiter that does not take it.
OFFER_SECONDS = 0.25
# After so many offers the leader may leave one open.
_OPEN_AFTER_OFFERS = 16
_SEVERAL_SILENT = 4
# Beside the time on the network: two syncs, and the pause of a client that has kept the lock.
_HANDOVER_SECONDS = 0.07
_HANDOVER_MESSAGES = 10


class Program:
    """A process with the asyncio client. With a `node` it knows only that one."""

    def __init__(self, host, node=None):
        self.host, self.node = host, node
        self.process = Process(host.name, host.process.host)
        host.process.resources[self] = self.process.kill
        self._client = None

    @property
    def runs(self):
        return self.process.withheld is None

    @asynccontextmanager
    async def lock(self, key, wait):
        if self._client is None:
            self._client = await vaylix_client.connect(self.host.url(OPERATOR, self.node))
        async with self._client.lock(key, ttl=TTL_SECONDS, wait=wait) as lock:
            yield lock


@dataclass
class _Lease:
    token: int
    lost: asyncio.Event = field(default_factory=asyncio.Event)


class RacingProgram(Program):
    """Sends the requests of a simple client, whose WAIT ends at each change of the key.

    It negotiates no offers, and it does not renew its lock, time out or fail over.
    """

    @asynccontextmanager
    async def lock(self, key, _wait):
        key, value = key.encode(), os.urandom(16).hex().encode() + b":"
        write = vtp.Set(key, value, expiration=vtp.Expiration(vtp.TimeUnit.SECONDS, TTL_SECONDS))
        while True:
            sent_at = loop.now
            result = await self.node.ask(vtp.Atomic((vtp.RevisionGuard(key, 0),), (write,), None))
            if result.succeeded:
                break
            # During an offer the guard fails on a free lock. No key has the tag (0, 1), so the
            # program then tries again immediately, as the released clients do.
            wait = vtp.Wait(1500, (vtp.Selector(key, vtp.Tag(result.items[0].revision, 1)),))
            while not (await self.node.ask(wait)).positions:
                pass
        lease = _Lease(result.revision)
        loop.call_outside(sent_at + 0.9 * TTL_SECONDS - loop.now, lease.lost.set)
        if loop.now > sent_at + 0.9 * TTL_SECONDS:
            lease.lost.set()
        yield lease
        guard = vtp.RevisionGuard(key, lease.token)
        await self.node.ask(vtp.Atomic((guard,), (vtp.Del((key,)),), None))


@dataclass(eq=False)
class Claim:
    """One acquire. Its program then holds the lock until `release`."""

    program: Program
    wait: float | None
    task: asyncio.Task | None = None
    lock: vaylix_client.Lock | _Lease | None = None
    is_released: asyncio.Event = field(default_factory=asyncio.Event)

    async def release(self):
        self.is_released.set()
        await asyncio.wait([self.task])

    async def crash(self):
        self.program.process.kill()

    async def freeze(self):
        self.program.process.freeze()


class Contest:
    """The claims to one lock."""

    def __init__(self, site, key):
        self._site, self._key = site, key
        self._claims = []
        self._highest_token = self._offer_count = 0
        self._is_taken = asyncio.Event()

    @property
    def holders(self):
        return [each for each in self._claims if each.lock is not None]

    @property
    def waiters(self):
        return [each for each in self._claims if each.lock is None]

    @property
    def live_waiters(self):
        return [
            each
            for each in self.waiters
            if each.program.runs
            and each.wait is None
            and each.program.node in (None, *self._site.nodes_for_writes)
            and each.program.host in self._site.workload.served_hosts
        ]

    def claim(self, program, wait=None):
        """Begin an acquire. An error of the client only ends it."""
        self._claims.append(claim := Claim(program, wait))
        claim.task = program.process.run(self._hold(claim))
        claim.task.add_done_callback(loop.fail_with)
        claim.task.add_done_callback(lambda _: self._claims.remove(claim))
        return claim

    def end(self):
        """Kill the programs. A lock that is held then expires."""
        for claim in self._claims:
            claim.program.process.kill()

    async def pass_on(self, end=Claim.release, *, extra_seconds=0):
        """End the present holding with `end`, and require that a waiter takes the lock in time."""
        silent = [each for each in self.waiters if each not in self.live_waiters]
        silent_count = sum(each.program.process.exit_code is None for each in silent)
        self._offer_count += 1 + silent_count
        extra_seconds += OFFER_SECONDS * (self._offer_count > _OPEN_AFTER_OFFERS)
        has_expired = await self._end_holding(end)
        self._is_taken.clear()
        began, seconds = loop.now, _handover_seconds(silent_count) + extra_seconds
        if await self._is_awaited_and_free():
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_taken.wait(), began + seconds - loop.now)
            rule = "a free lock with a live waiter is taken"
            require(not await self._is_awaited_and_free(), rule, self._key, f"in {seconds:.2f} s")
        journal.note("operator", f"{self._key} is taken after {loop.now - began:.3f} s")
        reach(State.LOCK_PASSES_SILENT_WAITERS, when=silent_count >= _SEVERAL_SILENT)
        reach(State.LOCK_TAKEN_AFTER_EXPIRY, when=has_expired and self.live_waiters)

    async def _is_awaited_and_free(self):
        """The server has a new holder before that gets its reply, and until it releases."""
        is_taken = (await self._read()).revision or self._is_taken.is_set()
        return self.live_waiters and not is_taken

    async def _end_holding(self, end):
        """Return when the present holding is over, and whether it has expired."""
        item = await self._read()
        token, has_expired = item.revision, False
        while item.revision == token != 0:
            holder = next((each for each in self.holders if each.lock.token == token), None)
            if has_expired := holder is None or not holder.program.runs:
                # A holder that has not got its reply yet is found at a later check.
                await asyncio.sleep(min(item.ttl, TTL_SECONDS / 4))
            else:
                await end(holder)
            item = await self._read()
        return has_expired

    async def _read(self):
        reply = await self._site.leader.ask(f"read {self._key}")
        return vaylix_client.Item.of(reply.items[0], reply.now_ms)

    async def _hold(self, claim):
        with suppress(ClientError, RefusedError):
            async with claim.program.lock(self._key, claim.wait) as lock:
                if not lock.lost.is_set():
                    self._check_new_holder(lock)
                claim.lock = lock
                self._is_taken.set()
                await claim.is_released.wait()

    def _check_new_holder(self, lock):
        highest, self._highest_token = self._highest_token, lock.token
        require(lock.token > highest, "fencing tokens grow", lock.token, "after", highest)
        others = [each.lock for each in self.holders if not each.is_released.is_set()]
        if not log_time.may_have_freed_lock(TTL_SECONDS):
            require(all(each.lost.is_set() for each in others), "a lock has one holder", self._key)


def _handover_seconds(silent_count):
    """Return how long a lock may stay free if so many waiters do not use their offer."""
    seconds = _HANDOVER_SECONDS + _HANDOVER_MESSAGES * network.latency_seconds
    return seconds + silent_count * OFFER_SECONDS
