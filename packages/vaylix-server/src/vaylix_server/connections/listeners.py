"""All addresses on which a server accepts clients, opened and closed together."""

from __future__ import annotations

from typing import TYPE_CHECKING, Self

from vaylix_server.interfaces import Listener
from vaylix_server.system.plugin_objects import check_members

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_server.interfaces import SessionFactory, Transport


class Listeners:
    """Has the interface of one `Listener`; `address` lists all, for the log."""

    def __init__(self) -> None:
        self._all: list[Listener] = []
        self.address = ""

    @classmethod
    async def open(
        cls, transport: Transport, hosts: Iterable[str], port: int, session_factory: SessionFactory
    ) -> Self:
        """Bind the port on every host, but accept no client yet.

        Raises OSError when one of them cannot be bound; then none is. With port 0 the first host
        decides about the port.
        """
        listeners, choice = cls(), f"--transport {transport.name}"
        try:
            for host in hosts:
                listener = await transport.listen(host, port, session_factory)
                check_members(listener, Listener, choice, vars(Listener), None)
                listeners._all.append(listener)
                chosen = listener.address.rpartition(":")[2]
                if port == 0 and chosen.isdecimal():
                    port = int(chosen)
        except BaseException:
            listeners.stop_accepting()
            await listeners.wait_closed()
            raise
        listeners.address = ", ".join(listener.address for listener in listeners._all)
        return listeners

    @property
    def first(self) -> Listener:
        """The listener of the first address."""
        return self._all[0]

    def add(self, listener: Listener) -> None:
        """Close this one with the others. It does not belong to the addresses."""
        self._all.append(listener)

    async def start_accepting(self) -> None:
        """Accept clients; raises OSError when one of the listeners cannot."""
        for listener in self._all:
            await listener.start_accepting()

    def stop_accepting(self) -> None:
        """Accept no further client; open sessions stay."""
        for listener in self._all:
            listener.stop_accepting()

    async def wait_closed(self) -> None:
        """Return when all are closed."""
        for listener in self._all:
            await listener.wait_closed()
