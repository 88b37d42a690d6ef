from simulation.applications.base import Application
from simulation.node import RefusedError
from simulation.rules import require


class Ledger(Application):
    """Writes new keys at any node, as a client of 0.9 does: it repeats and recovers nothing."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._acknowledged, self._possible = set(), set()

    async def step(self, _host):
        key = f"{self.prefix}{next(self.workload.numbers)}"
        node = self.draw.choice([*self.site.nodes.values(), self.site.leader, self.site.leader])
        self._possible.add(key)
        try:
            await node.ask(f"set {key} 1")
        except RefusedError as error:
            if not error.may_be_applied:
                self._possible.remove(key)
            raise
        self._acknowledged.add(key)

    async def verify(self, host):
        found = {item.key for item in await host.client.read_prefix(self.prefix)}
        lost, surplus = self._acknowledged - found, found - self._possible
        require(not lost, "no acknowledged write is lost", sorted(lost))
        require(not surplus, "no write is applied twice, or after its refusal", sorted(surplus))
