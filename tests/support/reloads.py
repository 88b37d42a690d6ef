"""Reloads of a server in this process, whose configuration is a set of keywords."""

from copy import copy
from dataclasses import replace

from vaylix_server.app.reloading import Reloader
from vaylix_server.settings import Configuration


class Configured:
    """Lets RELOAD SETTINGS read `wanted`, which may also be an error."""

    def __init__(self, server):
        self.first = self.wanted = copy(server.settings)
        self._reloader = Reloader(server, self.first, self._read, lambda _: [])
        server.services.reload = self._reloader.reload

    def write(self, **changes):
        """Configure the settings of the start, with these changes."""
        self.wanted = replace(self.first, **changes)

    async def reload(self, **changes):
        self.write(**changes)
        return await self._reloader.reload("a test")

    def _read(self, earlier):
        del earlier
        if isinstance(self.wanted, Exception):
            raise self.wanted
        return Configuration(settings=self.wanted, sources={}, notes=())
