"""One address in front of several nodes, as a load balancer or a Kubernetes Service is."""

from __future__ import annotations

import itertools
import socket
import threading
from collections.abc import Callable
from contextlib import suppress


class Balancer:
    """Gives each connection to the next node that accepts it, and copies bytes."""

    def __init__(self, ports: dict[str, int]) -> None:
        self._ports = ports
        self._turns = itertools.cycle(ports)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets = [self._listener]
        self.address = self._listener.getsockname()
        # The node that has got the latest connection.
        self.latest = ""
        # Tests for requests whose connection is to break, and whether their node gets them.
        # With None the connection hangs instead: `delayed` gets the node's socket and the request.
        self.losses: list[tuple[Callable[[bytes], bool], bool | None]] = []
        self.delayed: list[tuple[socket.socket, bytes]] = []
        self._muted: set[socket.socket] = set()
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                self._sockets.append(client)
                node = self._connect()
                if node is None:
                    client.close()
                    continue
                self._sockets.append(node)
                for ends in ((client, node), (node, client)):
                    ends[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self._copy, args=ends, daemon=True).start()

    def _connect(self) -> socket.socket | None:
        for name in itertools.islice(self._turns, len(self._ports)):
            with suppress(OSError):
                node = socket.create_connection(("127.0.0.1", self._ports[name]))
                self.latest = name
                return node
        return None

    def _copy(self, source: socket.socket, destination: socket.socket) -> None:
        with suppress(OSError):
            while (data := source.recv(65_536)) and source not in self._muted:
                if self.losses and self.losses[0][0](data):
                    if self.losses[0][1] is None:
                        self.delayed.append((destination, data))
                        del self.losses[0]
                        return
                    if not self.losses.pop(0)[1]:
                        break
                    self._muted.add(destination)
                destination.sendall(data)
        for end in (source, destination):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
