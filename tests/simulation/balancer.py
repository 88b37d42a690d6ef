"""The load balancer of the guide: it checks `/trafficz`, and keeps existing connections open."""

import asyncio
from contextlib import closing
from http import HTTPStatus

from simulation.node import PROBE_PORT
from simulation.world.loop import Process, chance
from simulation.world.network import network

HOST = "198.51.100.100"
_CHECK_SECONDS = 2


class Balancer:
    """Chooses the node when a client looks its name up, so the nodes see the client's address."""

    name = "balancer"

    def __init__(self, site):
        self._site, self._healthy = site, []
        network.names[self.name] = lambda: chance.choice(self._healthy or [HOST])
        Process(self.name, HOST).run_in_background(self._check_for_ever())

    async def _check_for_ever(self):
        while True:
            hosts = [node.host for node in self._site.nodes.values()]
            _, *passes = await asyncio.gather(asyncio.sleep(_CHECK_SECONDS), *map(_passes, hosts))
            self._healthy = [host for host, is_up in zip(hosts, passes, strict=True) if is_up]


async def probe(host, path):
    """Return the status and the text of a probe, or None and "" if the node does not answer."""
    try:
        async with asyncio.timeout(_CHECK_SECONDS):
            reader, writer = await asyncio.open_connection(host, PROBE_PORT)
            with closing(writer):
                writer.write(f"GET {path} HTTP/1.1\r\n\r\n".encode())
                head = await reader.readuntil(b"\r\n\r\n")
                return int(head.split()[1]), (await reader.readline()).decode().strip()
    except (OSError, EOFError):
        return None, ""


async def _passes(host):
    status, _ = await probe(host, "/trafficz")
    return status == HTTPStatus.OK
