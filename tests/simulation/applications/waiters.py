import asyncio

from simulation.applications.base import Application
from simulation.contest import Contest, Program, RacingProgram
from simulation.rules import SETTLE_SECONDS
from simulation.timeouts import timeouts
from simulation.world.loop import loop

_WAITERS_MIN = 2
# So a pause of the applications leads to an idle site.
_CLAIM_SECONDS_MAX = 10


class Waiters(Application):
    """Keeps a queue of programs at one lock through all faults. Some give up, freeze or crash."""

    pause_seconds = 3.0

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._contest = Contest(self.site, self.prefix + "lock")

    async def step(self, host):
        contest = self._contest
        claims = [each for each in (*contest.holders, *contest.waiters) if each.program.runs]
        if len(contest.live_waiters) < _WAITERS_MIN:
            for _ in range(_WAITERS_MIN):
                self._join(host)
        elif (kind := self.draw.randrange(6)) == 0:
            self.draw.choice(contest.live_waiters).task.cancel()
        elif kind == 1:
            await self.draw.choice(claims).crash()
        elif kind == 2:
            process = self.draw.choice(claims).program.process
            process.freeze()
            await asyncio.sleep(self.draw.uniform(0, 3))
            process.thaw()
        else:
            for holder in contest.holders:
                holder.is_released.set()

    async def verify(self, _host):
        """The clients may still have to notice the last fault, so the limit is generous."""
        contest, seconds = self._contest, timeouts.extend(SETTLE_SECONDS, elections=5, acks=2)
        while self.site.accepts_writes and contest.live_waiters:
            await contest.pass_on(extra_seconds=seconds)
        # A check needs an idle log.
        contest.end()

    def _join(self, host):
        kind, nodes = self.draw.random(), self.site.nodes_for_writes
        if kind < 0.2:
            program = RacingProgram(host, self.draw.choice(nodes))
        else:
            program = Program(host, self.draw.choice(nodes) if kind < 0.5 else None)
        claim = self._contest.claim(program, self.draw.choice((None, None, None, 1)))
        loop.call_later(_CLAIM_SECONDS_MAX, claim.is_released.set)
        claim.task.add_done_callback(lambda _: program.process.kill())
