"""Partitions and clock offsets for clusters of real processes."""

from __future__ import annotations

import re
import socket
import threading
from contextlib import suppress
from pathlib import Path

# The offset of a process is the target of a link that has its id as a name.
_SITECUSTOMIZE = """
import os, time
real, link = time.time_ns, os.path.join(os.path.dirname(__file__), str(os.getpid()))
time.time_ns = lambda: real() + (int(os.readlink(link)) * 10**6 if os.path.islink(link) else 0)
"""


class Clocks:
    """Sets the wall clocks of Python processes that were started through `wrapper`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        (directory / "sitecustomize.py").write_text(_SITECUSTOMIZE)
        self.wrapper = ("env", f"PYTHONPATH={directory}")

    def set_offset(self, pid: int, offset_ms: int) -> None:
        link = self._directory / "offset"
        link.symlink_to(str(offset_ms))
        link.replace(self._directory / str(pid))


class Links:
    """Stands between the nodes, and holds back what one of them sends, or is sent.

    A node is known by its name in the handshake, which is in clear. What is held back arrives late.
    """

    def __init__(self, ports: dict[str, int]) -> None:
        self.addresses = {}
        # The node whose messages are held back, and in which direction.
        self._cut: set[tuple[str, str]] = set()
        self._changed = threading.Condition()
        self._sockets: list[socket.socket] = []
        for name, port in ports.items():
            listener = socket.create_server(("127.0.0.1", 0))
            self._sockets.append(listener)
            self.addresses[name] = f"127.0.0.1:{listener.getsockname()[1]}"
            threading.Thread(target=self._accept, args=(listener, name, port), daemon=True).start()

    def cut(self, *ways: tuple[str, str]) -> None:
        with self._changed:
            self._cut = set(ways)
            self._changed.notify_all()

    def close(self) -> None:
        self.cut()
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _accept(self, listener: socket.socket, target: str, port: int) -> None:
        with suppress(OSError):
            while True:
                source = listener.accept()[0]
                self._sockets.append(source)
                try:
                    destination = socket.create_connection(("127.0.0.1", port))
                except OSError:
                    source.close()
                    continue
                self._sockets.append(destination)
                ways = {"in": target, "out": ""}
                for ends in ((source, destination, ways), (destination, source, None)):
                    threading.Thread(target=self._forward, args=ends, daemon=True).start()

    def _forward(self, source: socket.socket, destination: socket.socket, ways) -> None:
        handshake = b""
        with suppress(OSError):
            while data := source.recv(65_536):
                if ways is not None:
                    if not ways["out"]:
                        handshake += data
                        found = re.search(rb"\xa2(n\d)", handshake)
                        ways["out"] = found[1].decode() if found else ""
                    with self._changed:
                        self._changed.wait_for(lambda: not self._cut & set(map(flip, ways.items())))
                destination.sendall(data)
        for end in (source, destination):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


def flip(way: tuple[str, str]) -> tuple[str, str]:
    """Return (name, direction)."""
    return way[1], way[0]
