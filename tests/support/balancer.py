"""One address in front of several nodes, as a load balancer or a Kubernetes Service is."""

from __future__ import annotations

import itertools
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress

_SPLIT_SECONDS = 0.02


class Balancer:
    """Gives each connection to the next node that accepts it, and copies bytes.

    With `tries=1` it tries no second node, like a Kubernetes Service. With `splits` a request
    arrives in two pieces, as it may over a network.
    """

    def __init__(
        self, ports: dict[str, int], *, tries: int | None = None, splits: bool = False
    ) -> None:
        self._splits = splits
        self._ports = ports
        self._tries = tries or len(ports)
        self._rotation = itertools.cycle(ports)
        self._listener = socket.create_server(("127.0.0.1", 0))
        # The open connections to nodes and to clients, with the node of the former.
        self._sockets = {self._listener: ""}
        self.address = self._listener.getsockname()
        # The node that has got the latest connection.
        self.latest = ""
        # The node that gets all new connections, if any.
        self.only: str | None = None
        # Tests for requests whose connection is to break, and whether their node gets them.
        # With None the connection hangs instead: `delayed` gets the node's socket and the request.
        self.losses: list[tuple[Callable[[bytes], bool], bool | None]] = []
        self.delayed: list[tuple[socket.socket, bytes]] = []
        self._muted: set[socket.socket] = set()
        self._silenced: set[socket.socket] = set()
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        for each in self._sockets.copy():
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def disconnect(self) -> None:
        """End the present connections now. Those of a dead node otherwise end a moment later."""
        for each in self._sockets.copy().keys() - {self._listener}:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def lose_replies(self, node: str) -> None:
        """Drop what a node sends on its present connections, until they end."""
        self._silenced |= {each for each, name in self._sockets.copy().items() if name == node}

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                node = self._connect()
                if node is None:
                    client.close()
                    continue
                self._sockets |= {client: "", node: self.latest}
                for end in (client, node):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self._serve, args=(client, node), daemon=True).start()

    def _serve(self, client: socket.socket, node: socket.socket) -> None:
        replies = threading.Thread(target=self._copy, args=(node, client), daemon=True)
        replies.start()
        self._copy(client, node)
        replies.join()
        # A long test would run out of descriptors.
        for end in (client, node):
            end.close()
            del self._sockets[end]

    def _connect(self) -> socket.socket | None:
        for name in [self.only] if self.only else itertools.islice(self._rotation, self._tries):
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
                if self._splits and self._sockets[destination]:
                    destination.sendall(data[: (cut := len(data) * 2 // 3)])
                    time.sleep(_SPLIT_SECONDS)
                    destination.sendall(data[cut:])
                elif source not in self._silenced:
                    destination.sendall(data)
        for end in (source, destination):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
