"""A toy server, for tests of how a program handles lost connections and error replies.

`faults` makes it misbehave, and `replies` answers a kind of command with a fixed reply. For all
other tests, use a real server: the fixture `vaylix_url` of `vaylix_server.pytest_plugin`.

The toy speaks real VTP2, but only imitates data commands, logins, transactions, locks and watches,
so its results can differ from a server's. It has one user, no quotas and no hashes. Time passes for
keys only in `advance`, and SCAN cursors are simple offsets.
"""

from __future__ import annotations

import asyncio
import threading
from contextlib import contextmanager
from enum import Enum
from typing import TYPE_CHECKING, Self, cast

from vaylix_client._base.request_limit import COORDINATION
from vaylix_client._toy.items import ITEM_COMMANDS, answer_items, changed
from vaylix_client._toy.store import DATA_COMMANDS, ToyStore
from vaylix_protocol import (
    Auth,
    ClientHello,
    Command,
    Connection,
    ConnectionBroken,
    ConnectionClosed,
    ConnectionSettings,
    Discard,
    Entries,
    ErrorCode,
    ErrorReply,
    Event,
    Exec,
    ExecResults,
    Health,
    InvalidPayload,
    Multi,
    Ok,
    Ping,
    Reply,
    Request,
    Role,
    Value,
    Wait,
    error_reply,
)

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Coroutine, Iterator

__all__ = ["Fault", "ToyServer", "toy_server_thread"]

_SERVER_ID = bytes(16)
_EXTENSIONS = ",".join(opcode.name.lower() for opcode in sorted(COORDINATION)).encode()
_HEALTH = Entries(((b"status", b"ready"), (b"extensions", _EXTENSIONS)))


class Fault(Enum):
    """A failure that the toy server simulates for a request; see `faults` of `ToyServer`."""

    DROP = "the connection is closed without executing it"
    SWALLOW = "it is executed, then the connection is closed without an answer"
    HALF_ANSWER = "it is executed, then the connection is closed within the answer"
    WRONG_ID = "the answer carries an id that no request has"
    HOLD = "the answer, and all behind it, waits for `release()`"


class ToyServer:
    """A server in the running event loop: `async with ToyServer() as server:`.

    - `replies`: fixed replies by class of command, instead of executing it.
    - `faults`: the `Fault` to simulate for each request, by class of command.
    - `received`: all requests so far, in order.
    - `connection_count`: connections that have been accepted so far.

    With a `socket_path` it listens there instead of on a port, and needs no login.
    """

    def __init__(
        self,
        *,
        user: str = "vaylix",
        password: str = "vaylix",  # noqa: S107 - the documented default
        tls: ssl.SSLContext | None = None,
        socket_path: str | None = None,
    ) -> None:
        self.credentials = (user, password)
        self.store = ToyStore()
        self.replies: dict[type[Command], Reply] = {}
        self.faults: dict[type[Command], Fault] = {}
        self.received: list[Command] = []
        self.connection_count = 0
        self.sessions: set[_ToySession] = set()
        self.socket_path = socket_path
        self._tls = tls
        self._server: asyncio.Server | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._port = 0
        self._departed: asyncio.Future[None] | None = None
        self._awaited: list[tuple[int, asyncio.Future[None]]] = []

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    @property
    def port(self) -> int:
        """The TCP port on 127.0.0.1. It stays the same after `stop` and `start`."""
        return self._port

    @property
    def url(self) -> str:
        """The URL that connects to it, with credentials where they are needed."""
        if self.socket_path is not None:
            return f"vaylix+unix://{self.socket_path}"
        user, password = self.credentials
        return f"vaylix://{user}:{password}@127.0.0.1:{self.port}"

    async def start(self) -> None:
        """Start to accept connections."""
        self._loop = asyncio.get_running_loop()
        if self.socket_path is not None:
            self._server = await self._loop.create_unix_server(
                lambda: _ToySession(self), self.socket_path
            )
            return
        self._server = await self._loop.create_server(
            lambda: _ToySession(self), "127.0.0.1", self._port, ssl=self._tls
        )
        self._port = self._server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        """Close all connections and stop listening. The keys stay."""
        assert self._server is not None, "not started"
        loop = self._server.get_loop()
        if isinstance(loop, asyncio.SelectorEventLoop):
            # This loop makes a transport one iteration after the accept, and drops the socket
            # unclosed if the server was closed in between.
            for listening in self._server.sockets:
                loop.remove_reader(listening.fileno())
            await asyncio.sleep(0)
        self._server.close()
        # A connection that was just accepted becomes a session one iteration later.
        for _ in range(2):
            self.disconnect()
            await asyncio.sleep(0)
        await self._server.wait_closed()

    def disconnect(self) -> None:
        """Close all connections, and go on listening."""
        for session in list(self.sessions):
            session.abort()

    def release(self) -> None:
        """Send the answers that `Fault.HOLD` has held back, and remove that fault."""
        self.faults = {key: fault for key, fault in self.faults.items() if fault is not Fault.HOLD}
        for session in self.sessions:
            session.release()

    def advance(self, seconds: float) -> None:
        """Advance the server's clock: keys and locks that are due expire, and watches see it."""
        self.store.advance(seconds)
        self.wake()

    def wake(self) -> None:
        """Notify the watches and lock waiters whose keys have changed.

        A test calls this after it has changed keys directly, with `store.apply`.
        """
        for session in list(self.sessions):
            session.end_wait_if_changed()

    def on_its_loop(self, action: Callable[[], object]) -> None:
        """Call `action` in the server's event loop, from another thread, and wait for it."""

        async def act() -> None:
            action()

        self.wait_for(act())

    def wait_for(self, coroutine: Coroutine[None, None, None]) -> None:
        """Run a coroutine in the server's event loop, from another thread, and wait for it."""
        assert self._loop is not None, "not started"
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    async def arrival(self, count: int = 1) -> None:
        """Wait until `count` requests have been received in all (AUTH included)."""
        if len(self.received) < count:
            future = asyncio.get_running_loop().create_future()
            self._awaited.append((count, future))
            await future

    async def departure(self) -> None:
        """Wait until no connection is left."""
        while self.sessions:
            self._departed = asyncio.get_running_loop().create_future()
            await self._departed

    def depart(self, session: _ToySession) -> None:
        """Forget a closed connection. The server's handler of that connection calls this."""
        self.sessions.discard(session)
        if self._departed is not None and not self._departed.done():
            self._departed.set_result(None)

    def note(self, command: Command) -> None:
        """Add a request to `received`. The server's handler of its connection calls this."""
        self.received.append(command)
        for count, future in self._awaited:
            if len(self.received) >= count and not future.done():
                future.set_result(None)


class _ToySession(asyncio.Protocol):
    """One connection of the toy server."""

    def __init__(self, server: ToyServer) -> None:
        self._server = server
        self._connection = Connection(Role.SERVER, ConnectionSettings())
        # Set before the server or the event loop calls any other method.
        self._transport: asyncio.Transport
        self._is_authenticated = server.socket_path is not None
        self._queue: list[Command] | None = None
        self._held: list[bytes] = []
        self._waiting: tuple[bytes, Wait, asyncio.TimerHandle] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Not an assertion: uvloop's transports do not inherit from asyncio's.
        self._transport = cast("asyncio.Transport", transport)
        self._server.connection_count += 1
        self._server.sessions.add(self)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's interface
        if self._waiting is not None:
            self._waiting[2].cancel()
        self._server.depart(self)

    def abort(self) -> None:
        """Close at once."""
        self._transport.abort()

    def pause_reading(self) -> None:
        """Read nothing until `resume_reading`, so that the client's output piles up."""
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Read again."""
        self._transport.resume_reading()

    def release(self) -> None:
        """Send what was held back."""
        held, self._held = self._held, []
        if held:
            self._transport.write(b"".join(held))

    def end_wait_if_changed(self) -> None:
        """Answer a WAIT if one of its tags differs."""
        if self._waiting is not None and self._is_decided(self._waiting[1]):
            self._end_wait()

    def _is_decided(self, command: Wait) -> bool:
        is_refused = not self._is_authenticated or self._queue is not None
        return (
            is_refused or Wait in self._server.replies or bool(changed(self._server.store, command))
        )

    def _end_wait(self) -> None:
        waiting, self._waiting = self._waiting, None
        if waiting is not None:
            request_id, command, timer = waiting
            timer.cancel()
            if not self._transport.is_closing():
                self._reply(request_id, command)

    def data_received(self, data: bytes) -> None:
        # The event loop of Windows may pass a bytearray.
        self._handle_events(self._connection.receive_data(bytes(data)))
        while self._connection.has_more:
            self._handle_events(self._connection.receive_data(b""))

    def _handle_events(self, events: list[Event]) -> None:
        for event in events:
            if self._transport.is_closing():
                return
            if isinstance(event, ClientHello):
                self._transport.write(self._connection.accept(event, _SERVER_ID))
            elif isinstance(event, Request):
                self._serve(event)
            elif isinstance(event, ConnectionBroken | ConnectionClosed):
                self._transport.close()

    def _serve(self, request: Request) -> None:
        self._end_wait()
        if self._transport.is_closing():
            return
        command = request.command
        if isinstance(command, InvalidPayload):
            refusal = error_reply(command.error_code)
            self._send(self._connection.send_reply(request.request_id, refusal))
            return
        self._server.note(command)
        if self._server.faults.get(type(command)) is Fault.DROP:
            self._transport.close()
        elif isinstance(command, Wait) and not self._is_decided(command):
            timer = asyncio.get_running_loop().call_later(command.timeout_ms / 1000, self._end_wait)
            self._waiting = (request.request_id, command, timer)
        else:
            self._reply(request.request_id, command)
            if not command.reads_only:
                self._server.wake()

    def _reply(self, request_id: bytes, command: Command) -> None:
        fault = self._server.faults.get(type(command))
        answer = self._connection.send_reply(
            bytes(16) if fault is Fault.WRONG_ID else request_id, self._answer(command)
        )
        if fault is Fault.SWALLOW:
            self._transport.close()
        elif fault is Fault.HALF_ANSWER:
            self._transport.write(answer[: len(answer) // 2])
            self._transport.close()
        elif fault is Fault.HOLD:
            self._held.append(answer)
        else:
            self._send(answer)

    def _send(self, answer: bytes) -> None:
        if self._held:
            # Replies keep the order of their requests.
            self._held.append(answer)
        else:
            self._transport.write(answer)

    def _answer(self, command: Command) -> Reply:
        fixed = self._server.replies.get(type(command))
        if fixed is not None:
            return fixed
        if isinstance(command, Auth):
            if (command.username, command.password) != self._server.credentials:
                return error_reply(ErrorCode.AUTH_FAILED)
            self._is_authenticated = True
            return Ok()
        if not self._is_authenticated and not isinstance(command, Ping):
            return error_reply(ErrorCode.AUTH_REQUIRED)
        return self._answer_in_transaction(command)

    def _answer_in_transaction(self, command: Command) -> Reply:
        if isinstance(command, Multi):
            if self._queue is not None:
                return error_reply(ErrorCode.TRANSACTION_ALREADY_ACTIVE)
            self._queue = []
            return Ok()
        if isinstance(command, Exec | Discard):
            queue, self._queue = self._queue, None
            if queue is None:
                return error_reply(ErrorCode.NO_TRANSACTION)
            return self._execute(queue) if isinstance(command, Exec) else Ok()
        if self._queue is None and isinstance(command, Health):
            return _HEALTH
        if self._queue is None and isinstance(command, ITEM_COMMANDS):
            return answer_items(self._server.store, command)
        if not isinstance(command, DATA_COMMANDS):
            return error_reply(ErrorCode.UNSUPPORTED_COMMAND)
        if self._queue is not None:
            self._queue.append(command)
            return Value(b"QUEUED")
        return self._server.store.apply(command)

    def _execute(self, queue: list[Command]) -> Reply:
        results = self._server.store.apply_all(queue)
        return results if isinstance(results, ErrorReply) else ExecResults(results)


@contextmanager
def toy_server_thread(server: ToyServer | None = None) -> Iterator[ToyServer]:
    """Run a toy server in a thread of its own, for blocking programs.

    While it runs, change only `replies`, `faults` and `credentials`, between requests; use
    `on_its_loop` for anything else.
    """
    toy = ToyServer() if server is None else server
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="toy-server", daemon=True)
    thread.start()
    try:
        asyncio.run_coroutine_threadsafe(toy.start(), loop).result()
        try:
            yield toy
        finally:
            asyncio.run_coroutine_threadsafe(_stop_with_handshakes(toy), loop).result()
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


async def _stop_with_handshakes(toy: ToyServer) -> None:
    """Also close the connections that are no sessions yet."""
    while handshakes := {task for task in asyncio.all_tasks() if _accepts_a_connection(task)}:
        # A task that is cancelled before its first step leaves its socket open.
        await asyncio.sleep(0)
        for task in handshakes:
            task.cancel()
        await asyncio.wait(handshakes)
    await toy.stop()


def _accepts_a_connection(task: asyncio.Task[object]) -> bool:
    # asyncio has no public way to a connection within its handshake. Other tasks are the user's.
    name: str = getattr(task.get_coro(), "__qualname__", "")
    return name.startswith("BaseSelectorEventLoop._accept_connection")
