"""A thin link with a long round trip, in front of one port."""

from __future__ import annotations

import queue
import socket
import threading
import time
from contextlib import suppress


class _Direction:
    """One buffer that all connections share and that never overflows, as the worst of routers."""

    def __init__(self, bytes_per_second: float, delay_seconds: float) -> None:
        self._bytes_per_second = bytes_per_second
        self._delay_seconds = delay_seconds
        self._idle_at = 0.0
        self._lock = threading.Lock()
        self.buffer: queue.SimpleQueue = queue.SimpleQueue()
        self.sent_bytes = 0
        threading.Thread(target=self._deliver, daemon=True).start()

    def fill(self, source: socket.socket, destination: socket.socket) -> None:
        data = b"?"
        while data:
            try:
                data = source.recv(16_384)
            except OSError:
                data = b""
            with self._lock:
                self.sent_bytes += len(data)
                self._idle_at = max(self._idle_at, time.monotonic())
                self._idle_at += len(data) / self._bytes_per_second
                self.buffer.put((self._idle_at + self._delay_seconds, destination, data))

    def _deliver(self) -> None:
        for due, destination, data in iter(self.buffer.get, None):
            time.sleep(max(0, due - time.monotonic()))
            with suppress(OSError):
                if data:
                    destination.sendall(data)
                else:
                    destination.shutdown(socket.SHUT_RDWR)


class SlowLink:
    """Forwards connections from `address` to a port of loopback."""

    def __init__(self, port: int, *, bytes_per_second: float, round_trip_seconds: float) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets = [self._listener]
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.inward = _Direction(bytes_per_second, round_trip_seconds / 2)
        self._outward = _Direction(bytes_per_second, round_trip_seconds / 2)
        threading.Thread(target=self._accept, args=(port,), daemon=True).start()

    def close(self) -> None:
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()
        self.inward.buffer.put(None)
        self._outward.buffer.put(None)

    def _accept(self, port: int) -> None:
        with suppress(OSError):
            while True:
                near = self._listener.accept()[0]
                try:
                    far = socket.create_connection(("127.0.0.1", port))
                except OSError:
                    near.close()
                    continue
                self._sockets += (near, far)
                for direction, ends in ((self.inward, (near, far)), (self._outward, (far, near))):
                    ends[1].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=direction.fill, args=ends, daemon=True).start()
