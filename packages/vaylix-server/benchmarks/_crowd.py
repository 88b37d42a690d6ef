"""Thousands of TLS clients of a Redis port: the memory that they take, and their handshakes."""

from __future__ import annotations

import math
import multiprocessing
import resource
import socket
import ssl
import sys
import time
from contextlib import ExitStack, closing, suppress
from typing import TYPE_CHECKING

from _load import cpu_seconds_of, resident_bytes

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

    from _load import Target

CLIENTS = 2000
# The first key of kvload.
_KEY = "bench:00000000"
# The CPU clock of a running process may lag by so much.
_TICK_SECONDS = 0.004


class _Client:
    """Its hello is computed ahead: the clients of a real burst have processors of their own."""

    def __init__(self, target: Target, context: ssl.SSLContext) -> None:
        self._target = target
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._in, self._out, server_hostname=target.host)
        with suppress(ssl.SSLWantReadError):
            self._tls.do_handshake()
        self._socket = socket.create_connection((target.host, int(target.port)), 60)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def flush(self) -> None:
        self._socket.sendall(self._out.read())

    def send_login(self) -> None:
        """Complete the handshake, and send AUTH with its last step."""
        while True:
            with suppress(ssl.SSLWantReadError):
                self._tls.do_handshake()
                break
            self._wait()
        self._send("AUTH", self._target.user, self._target.password)

    def receive_login(self) -> None:
        if (reply := self._read()) != b"+OK\r\n":
            sys.exit(f"a login has failed: {reply!r}")

    def log_in(self) -> None:
        self.send_login()
        self.receive_login()

    def get(self) -> None:
        self._send("GET", _KEY)
        head, _, value = self._read().partition(b"\r\n")
        if not (head.startswith(b"$") and head[1:].isdigit()):
            sys.exit(f"a GET has failed: {head!r}")
        missing = int(head[1:]) + 2 - len(value)
        while missing:
            missing -= len(self._read())

    def close(self) -> None:
        self._socket.close()

    def _send(self, *words: str) -> None:
        parts = "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
        self._tls.write(f"*{len(words)}\r\n{parts}".encode())
        self.flush()

    def _read(self) -> bytes:
        while True:
            with suppress(ssl.SSLWantReadError):
                return self._tls.read(65_536) or sys.exit("the server has ended a connection")
            self._wait()

    def _wait(self) -> None:
        if self._out.pending:
            self.flush()
        self._in.write(self._socket.recv(65_536) or sys.exit("the server has closed a connection"))


def _allow_crowd() -> None:
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))


def connection_kib(target: Target, context: ssl.SSLContext) -> float:
    """Return the memory of an idle connection that has read the first key, on a new server."""
    _allow_crowd()
    before = resident_bytes(target.pid)
    with ExitStack() as stack:
        for _ in range(CLIENTS):
            client = stack.enter_context(closing(_Client(target, context)))
            client.log_in()
            client.get()
        return (resident_bytes(target.pid) - before) / CLIENTS / 1024


def p99_ms_during_handshakes(target: Target, context: ssl.SSLContext) -> float:
    """Return the p99 of another client's GETs while connected clients greet at once and log in."""
    _allow_crowd()
    processes = multiprocessing.get_context("fork")
    ours, theirs = processes.Pipe()
    with ExitStack() as stack:
        crowd = [stack.enter_context(closing(_Client(target, context))) for _ in range(CLIENTS)]
        watcher = processes.Process(target=_watch, args=(target, context, theirs), daemon=True)
        watcher.start()
        theirs.close()
        # It has logged in, so the server has accepted the crowd before it.
        ours.recv()
        for step in (_Client.flush, _Client.send_login, _Client.receive_login):
            for client in crowd:
                step(client)
        ours.send(None)
        p99_seconds: float = ours.recv()
        watcher.join()
    return 1000 * p99_seconds


def _watch(target: Target, context: ssl.SSLContext, parent: Connection) -> None:
    """Send a GET each millisecond. One that waits counts also for those that it has held up."""
    client, waits = _Client(target, context), []
    client.log_in()
    parent.send(None)
    while not parent.poll(0.001):
        began, used = time.monotonic(), cpu_seconds_of(target.pid)
        client.get()
        # No more than the server has worked meanwhile, which leaves out the machine's other load.
        wait = min(time.monotonic() - began, cpu_seconds_of(target.pid) - used + _TICK_SECONDS)
        waits += [wait] * math.ceil(1000 * wait)
    parent.send(sorted(waits)[len(waits) * 99 // 100])
