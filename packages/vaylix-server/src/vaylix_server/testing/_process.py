"""A server as a process of its own, and a blocking low-level protocol client."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import threading
from collections import deque
from typing import TYPE_CHECKING, Self

from vaylix_protocol import (
    Auth,
    Capabilities,
    Command,
    Connection,
    ConnectionSettings,
    Ok,
    Reply,
    Response,
    Role,
    ServerHello,
)

if TYPE_CHECKING:
    import ssl
    from collections.abc import Mapping, Sequence
    from pathlib import Path
    from types import TracebackType


_READ_BYTES = 256 * 1024
_LONG_STOP_TIMEOUT = "--stop-timeout-seconds=60"
# A busy machine takes long to import a program.
_START_SECONDS_MAX = 120.0


class SocketClient:
    """A blocking test client on one connection, which speaks the server's own protocol, VTP2.

    Its methods raise ConnectionError once the server has closed the connection.

    `reads_at_leader` asks a node of a cluster to refuse reads while it does not lead.
    """

    def __init__(
        self,
        address: tuple[str, int],
        *,
        timeout_seconds: float = 30.0,
        tls: ssl.SSLContext | None = None,
        reads_at_leader: bool = False,
    ) -> None:
        offered = Capabilities.LEADER_READS if reads_at_leader else Capabilities.NONE
        settings = ConnectionSettings(capabilities=Capabilities.ALL | offered)
        self._connection = Connection(Role.CLIENT, settings)
        self._socket = socket.create_connection(address, timeout=timeout_seconds)
        if tls is not None:
            self._socket = tls.wrap_socket(self._socket, server_hostname=address[0])
        self._sent = 0
        self._replies: deque[Reply] = deque()
        self._is_handshake_done = False
        try:
            self._socket.sendall(self._connection.hello())
            while not self._is_handshake_done:
                self._read()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        """Return itself."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close the connection."""
        self.close()

    def login(self, user: str = "vaylix", password: str = "vaylix") -> None:  # noqa: S107
        """Log in, by default as the server's default administrator; assert that it succeeds."""
        reply = self.ask(Auth(user, password))
        assert reply == Ok(), reply

    def send(self, commands: Sequence[Command]) -> None:
        """Send requests in one write to the socket; `receive` returns their replies."""
        frames = []
        for command in commands:
            self._sent += 1
            request_id = self._sent.to_bytes(16, "big")
            frames.append(self._connection.send_request(request_id, command))
        self._socket.sendall(b"".join(frames))

    def send_bytes(self, data: bytes) -> None:
        """Send raw bytes."""
        self._socket.sendall(data)

    def receive(self) -> Reply:
        """Return the next reply."""
        while not self._replies:
            self._read()
        return self._replies.popleft()

    def ask(self, command: Command) -> Reply:
        """Send one request and return its reply."""
        self.send((command,))
        return self.receive()

    def ask_all(self, commands: Sequence[Command]) -> list[Reply]:
        """Pipeline the requests and return all replies."""
        self.send(commands)
        return [self.receive() for _ in commands]

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()

    def _read(self) -> None:
        data = self._socket.recv(_READ_BYTES)
        if not data:
            raise ConnectionError("the server has closed the connection")
        events = self._connection.receive_data(data)
        while self._connection.has_more:
            events += self._connection.receive_data(b"")
        for event in events:
            if isinstance(event, Response):
                self._replies.append(event.reply)
            elif isinstance(event, ServerHello) and event.error_code is None:
                self._is_handshake_done = True
            else:
                raise ConnectionError(f"the server rejected this client: {event}")


class ServerProcess:
    """A running `vaylix` process; `lines` collects its standard output.

    with ServerProcess(directory / "data") as server:
        with server.client() as client:
            ...
    """

    def __init__(
        self,
        data_dir: Path,
        *flags: str,
        environment: Mapping[str, str] | None = None,
        wrapper: Sequence[str] = (),
    ) -> None:
        command = [
            *wrapper,
            sys.executable,
            "-m",
            "vaylix_server",
            f"--data-dir={data_dir}",
            *(() if any(flag.startswith("--port") for flag in flags) else ("--port=0",)),
            # A busy machine must not cut a stop short; a flag that is given wins.
            *(() if any(flag.startswith("--stop") for flag in flags) else (_LONG_STOP_TIMEOUT,)),
            *flags,
        ]
        self._process = subprocess.Popen(  # noqa: S603  # Our own interpreter and module.
            command,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env={**os.environ, **(environment or {})},
        )
        self.lines: list[str] = []
        self._address: tuple[str, int] | None = None
        self._further: dict[str, tuple[str, int]] = {}
        self._listening = threading.Event()
        self._reader = threading.Thread(target=self._follow_output, daemon=True)
        self._reader.start()

    def __enter__(self) -> Self:
        """Wait until the server listens."""
        self.wait_until_listening()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Stop the server if it still runs, or kill it if an exception is propagating."""
        del error, traceback
        if self._process.poll() is None:
            if kind is None:
                self.stop()
            else:
                self.kill()

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    def wait_until_listening(self) -> None:
        """Wait until clients can connect.

        If the server exits, or does not listen within 120 s, raise RuntimeError with its output.
        """
        if not self._listening.wait(_START_SECONDS_MAX):
            self._process.kill()
        if self._address is None:
            _, errors = self.wait()
            raise RuntimeError(f"the server did not start: {errors or self.lines}")

    @property
    def address(self) -> tuple[str, int]:
        """Host and port at which the server speaks VTP2; known after `wait_until_listening`."""
        assert self._address is not None
        return self._address

    def address_of(self, protocol: str) -> tuple[str, int]:
        """Return the host and port at which the server serves a protocol named in `--listen`.

        If the flag gave port 0, this is the port that the operating system has chosen.
        """
        return self._further[protocol]

    def client(self) -> SocketClient:
        """Return a connected client that has not authenticated."""
        return SocketClient(self.address)

    def admin(self) -> SocketClient:
        """Return a client that is authenticated with the default credentials."""
        client = self.client()
        client.login()
        return client

    def kill(self) -> None:
        """Send SIGKILL, and wait until the process has ended."""
        self._process.kill()
        self.wait()

    def stop(self) -> int:
        """Send SIGTERM, wait, and return the exit code."""
        self._process.send_signal(signal.SIGTERM)
        return self.wait()[0]

    def signal(self, number: int) -> None:
        """Send a signal and do not wait."""
        self._process.send_signal(number)

    def wait(self) -> tuple[int, str]:
        """Wait until the process ends; return its exit code and its standard error output."""
        assert self._process.stderr is not None
        errors = self._process.stderr.read()
        code = self._process.wait(60)
        self._reader.join()
        assert self._process.stdout is not None
        self._process.stdout.close()
        self._process.stderr.close()
        return code, errors

    def _follow_output(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self.lines.append(line.rstrip("\n"))
            if further := re.search(r"serving (\S+) at (\S+):(\d+)", line):
                self._further.setdefault(further[1], (further[2], int(further[3])))
            found = re.search(r"listening on (\S+):(\d+)", line)
            if found:
                self._address = (found[1], int(found[2]))
                self._listening.set()
        self._listening.set()
