"""Partitions and clock offsets for clusters of real processes."""

from __future__ import annotations

import re
import socket
import threading
import time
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


class OwnClocks:
    """Lets all clocks of this process run at a wrong rate, or jump."""

    def __init__(self, monkeypatch) -> None:
        self._real = time.monotonic
        # The time and the offset at the latest change, its rate, and for how long that holds.
        self._change = (self._real(), 0.0, 1.0, 0.0)
        for name in ("monotonic", "clock_gettime", "time"):
            self._shift(monkeypatch, name, float)
            self._shift(monkeypatch, f"{name}_ns", lambda seconds: round(seconds * 10**9))

    def change(self, rate: float, seconds: float, jump_seconds: float) -> None:
        self._change = (self._real(), self._offset() + jump_seconds, rate, seconds)

    def _offset(self) -> float:
        since, offset, rate, seconds = self._change
        return offset + (rate - 1) * min(self._real() - since, seconds)

    def _shift(self, monkeypatch, name: str, convert) -> None:
        real = getattr(time, name)
        monkeypatch.setattr(time, name, lambda *clock: convert(self._offset()) + real(*clock))


class Links:
    """Stands between the nodes, and holds back what one of them sends, or is sent.

    A node is known by its name in the handshake, which is in clear. What is held back arrives late.
    """

    def __init__(self, ports: dict[str, int]) -> None:
        self.addresses = {}
        # The node whose messages are held back, and in which direction.
        self._cut: set[tuple[str, str]] = set()
        self._changed = threading.Condition()
        self._sockets: set[socket.socket] = set()
        for name, port in ports.items():
            listener = socket.create_server(("127.0.0.1", 0))
            self._sockets.add(listener)
            self.addresses[name] = f"127.0.0.1:{listener.getsockname()[1]}"
            threading.Thread(target=self._accept, args=(listener, name, port), daemon=True).start()

    def cut(self, *ways: tuple[str, str]) -> None:
        with self._changed:
            self._cut = set(ways)
            self._changed.notify_all()

    def close(self) -> None:
        self.cut()
        for each in self._sockets.copy():
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _accept(self, listener: socket.socket, target: str, port: int) -> None:
        with suppress(OSError):
            while True:
                source = listener.accept()[0]
                try:
                    destination = socket.create_connection(("127.0.0.1", port))
                except OSError:
                    source.close()
                    continue
                self._sockets |= {source, destination}
                link = (source, destination, target)
                threading.Thread(target=self._serve, args=link, daemon=True).start()

    def _serve(self, source: socket.socket, destination: socket.socket, target: str) -> None:
        back = threading.Thread(target=self._forward, args=(destination, source, None), daemon=True)
        back.start()
        self._forward(source, destination, {"in": target, "out": ""})
        back.join()
        # A long test would run out of descriptors.
        for end in (source, destination):
            end.close()
            self._sockets.remove(end)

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
