"""Three hosts that run the applications, each with another kind of client."""

import asyncio
import itertools
import random
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

import vaylix_client
from simulation.balancer import Balancer
from simulation.node import OPERATOR, PORT
from simulation.rules import NotYetError, eventually, require
from simulation.site import NAMES
from simulation.timeouts import timeouts
from simulation.world.journal import journal
from simulation.world.loop import Process, loop
from simulation.world.network import network
from vaylix_client.errors import ClientError
from vaylix_protocol.refusals import is_memory_limit

HOSTS = {"client": "198.51.100.1", "pool": "198.51.100.2", "balanced": "198.51.100.3"}
# Longer than all timeouts and retries of a call together.
_CALL_SECONDS_MAX = 120


@dataclass
class Host:
    name: str
    process: Process
    # The addresses in its URL.
    servers: list
    client: vaylix_client.Client | vaylix_client.Pool | None = None

    def url(self, login, node=None):
        servers = self.servers if node is None else [f"{node.name}.{self.name}"]
        return "vaylix://{}:{}@".format(*login) + ",".join(f"{s}:{PORT}" for s in servers)


class Workload:
    def __init__(self, site, kinds, seed, *, has_balancer):
        self.site, self.draw = site, random.Random(f"workload {seed}")
        self.numbers = itertools.count(1)
        # Fencing tokens also grow when the data go back.
        self.highest_token = 0
        self.hosts = []
        self._kinds, self._applications = kinds, []
        self._balancer = Balancer(site) if has_balancer else None
        self._pause_count = 0
        # When each running call has begun.
        self._calls = {}
        self._wake_all = asyncio.Event()
        # Each host has its own names, since the clients of one real process share their findings.
        for host, name in itertools.product(HOSTS, NAMES):
            network.names[f"{name}.{host}"] = partial(self._resolve, name)

    @property
    def is_paused(self):
        return self._pause_count > 0

    @property
    def served_hosts(self):
        """The balancer keeps connections to a node in maintenance open, and may have no other."""
        is_excused = self._balancer is not None and self.site.ready != self.site.running
        return [host for host in self.hosts if not (is_excused and host.name == "balanced")]

    async def start(self):
        """Start the applications on new keys, so that their models hold after a restore."""
        prefix = f"run{next(self.numbers)}"
        self._applications = [kind(self, prefix) for kind in self._kinds]
        self.hosts = [self._new_host(name) for name in HOSTS]
        for host in self.hosts:
            await _succeeds(self._connect, host, "a client connects")
            for application in self._applications:
                host.process.run_in_background(application.run_in_background(host))
                host.process.run_in_background(self._repeat(application, host))

    def kill(self):
        for host in self.hosts:
            host.process.kill()
        self._calls.clear()
        self.hosts, self._applications = [], []

    @asynccontextmanager
    async def paused(self):
        """Wait for the running calls, and begin none."""
        self._pause_count += 1
        try:
            while self._calls:
                began = min(self._calls.values())
                seconds_max = timeouts.extend(_CALL_SECONDS_MAX, elections=5, acks=4)
                require(loop.now - began < seconds_max, "each call ends", self._calls)
                await asyncio.sleep(0.2)
            yield
        finally:
            self._pause_count -= 1

    async def run_until_requests_are_in_flight(self):
        await asyncio.sleep(self.draw.random())
        self._wake_all.set()
        loop.call_later(network.latency_seconds * 8, self._wake_all.clear)
        await asyncio.sleep(network.latency_seconds * self.draw.uniform(0, 4))

    async def verify(self):
        """Compare the models with the data, while the applications are paused."""
        for application in self._applications:
            host = self.draw.choice(self.served_hosts)
            try:
                await host.process.run(application.verify(host))
            except ClientError as error:
                raise NotYetError("a client reads from a settled cluster", error) from None

    async def every_client_is_served(self):
        async def write(host):
            await host.client.set(f"served/{host.name}", "yes")

        rule = "clients are served while a majority is connected"
        await asyncio.gather(*(_succeeds(write, host, rule) for host in self.served_hosts))

    async def every_application_works(self):
        """Their errors are allowed at all other times, so each could have failed throughout."""
        for each in self._applications:
            rule = f"the application {type(each).__name__} works on a healthy site"
            await _succeeds(each.step, self.draw.choice(self.hosts), rule)

    def _resolve(self, name):
        """All names lead to a standalone server, since clients refuse one among other hosts."""
        nodes = self.site.nodes
        return _host_of(next(iter(nodes.values())) if self.site.is_standalone else nodes.get(name))

    def _new_host(self, name):
        servers = [f"{each}.{name}" for each in self.draw.sample(NAMES, len(NAMES))]
        if name == "balanced" and self._balancer is not None:
            servers = [self._balancer.name]
        return Host(name, Process(name, HOSTS[name]), servers)

    async def _connect(self, host):
        if host.name == "client":
            host.client = await vaylix_client.connect(host.url(OPERATOR))
        else:
            host.client = vaylix_client.Pool(host.url(OPERATOR), size_max=3)

    async def _repeat(self, application, host):
        call = type(application).__name__, host.name
        while True:
            await asyncio.sleep(0.003)
            with suppress(TimeoutError):
                async with asyncio.timeout(self.draw.expovariate(1 / application.pause_seconds)):
                    await self._wake_all.wait()
            if not self.is_paused:
                self._calls[call] = loop.now
                try:
                    await application.step(host)
                except (ClientError, NotYetError) as error:
                    journal.note(host.name, f"{call[0]}: {type(error).__name__}: {error}")
                    # The cache handles the refusals of its own quota.
                    rule = "a full prefix refuses no other application"
                    require(not is_memory_limit(str(error)), rule, *call, error)
                del self._calls[call]


async def _succeeds(work, host, rule):
    async def attempt():
        try:
            await work(host)
        except ClientError as error:
            raise NotYetError(rule, host.name, error) from None

    await host.process.run(eventually(attempt))


def _host_of(node):
    return None if node is None else node.host
