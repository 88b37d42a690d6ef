"""What the applications have in common."""

from simulation.rules import require
from vaylix_client.errors import ClientError, OutcomeUnknownError


class Application:
    """One model of some keys, which all hosts share."""

    # Between two steps of a host, on average.
    pause_seconds = 2.0

    def __init__(self, workload, prefix):
        self.workload, self.site, self.draw = workload, workload.site, workload.draw
        self.prefix = f"{prefix}/{type(self).__name__.lower()}/"

    async def step(self, host):
        """Make a few calls. A `ClientError` or a `NotYetError` only ends the step."""
        raise NotImplementedError

    async def run_in_background(self, host):
        """Do what does not pause, such as a watch."""

    async def verify(self, host):
        """Compare the model with the data of a settled cluster."""


class Counter:
    """The bounds of a number that only grows by one."""

    def __init__(self, key):
        self.key = key
        # The highest value that any client has received.
        self.low = self._high = 0
        self._results = set()

    async def add(self, call):
        """Await a call that adds one, and return its result."""
        low, self._high = self.low, self._high + 1
        try:
            value = await call
        except ClientError as error:
            self._high -= not isinstance(error, OutcomeUnknownError)
            raise
        require(value not in self._results, "no two increments have one result", self.key, value)
        self._results.add(value)
        self.observe(value, low + 1)
        return value

    async def read(self, call):
        """Await a linearizable read, and return its result."""
        low = self.low
        self.observe(value := int(await call or 0), low)
        return value

    async def read_with(self, client):
        await self.read(value_of(client, self.key))

    def observe(self, value, low):
        require(value >= low, "no acknowledged write is lost", self.key, value, "below", low)
        rule = "no write is applied twice, or after its refusal"
        require(value <= self._high, rule, self.key, value, "above", self._high)
        self.low = max(self.low, value)


async def value_of(client, key):
    return (await client.read(key)).value


async def increment_together(client, *keys, lock=None, needs_multi=False):
    async with client.transaction() as transaction:
        if lock is not None:
            transaction.check(lock)
        calls = [transaction.incr(key) for key in keys]
        if needs_multi:
            transaction.ping()
    results = [each.result() for each in calls]
    require(len(set(results)) == 1, "a transaction is atomic", keys, results)
    return results[0]
