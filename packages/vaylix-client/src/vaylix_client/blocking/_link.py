"""One connection on a plain socket: a thin blocking driver around the sans-IO session.

The socket does not block; waiting happens in one place, for reading and writing together. So a
large pipeline cannot lock up with a server that stops reading until its replies are read.
"""

from __future__ import annotations

import selectors
import socket
import ssl
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from vaylix_client._os_errors import describe_os_error, is_from_system
from vaylix_client._request_limit import depends_on_server
from vaylix_client._route import PAUSE_SECONDS, Route, concerns_one_node, leads
from vaylix_client._session import Cause, Session
from vaylix_client._wire import (
    check_login,
    dial_error,
    login_failure,
    new_connection,
    new_request_ids,
    tls_context,
)
from vaylix_client.blocking._lookup import look_up
from vaylix_client.errors import (
    CallTimeoutError,
    ClientError,
    NotSentTimeoutError,
)
from vaylix_protocol import Auth, Health, Info

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_client._call import Call
    from vaylix_client._session import Outcome, Ticket
    from vaylix_client._settings import Settings
    from vaylix_client._transaction import TransactionPlan
    from vaylix_protocol import Command, Reply

__all__ = ["RawCommand", "SocketLink", "dial", "dial_leader"]

_READ_BYTES: Final = 1 << 16
_WRITE_BYTES_MAX: Final = 1 << 18
# How much earlier than asked for the system may end a wait.
_CLOCK_SECONDS: Final = 0.01


@dataclass(frozen=True, slots=True)
class RawCommand:
    """A command of any kind, AUTH, MULTI and EXEC included, whose reply is not decoded further."""

    command: Command
    reads_only: bool = False


class _Slot:
    """Where the outcome of a ticket appears."""

    __slots__ = ("outcome",)

    def __init__(self) -> None:
        self.outcome: Outcome | None = None


class SocketLink:
    """For one thread at a time. Create it with `dial`.

    An exception from outside (KeyboardInterrupt, the handler of a signal) ends the connection: it
    is not known how far a read or write had come. Timeouts of calls do not; see `exchange_all`.
    """

    def __init__(self, sock: socket.socket, settings: Settings) -> None:
        self._socket = sock
        self._in_flight_max = settings.in_flight_max
        self._late_seconds = settings.late_reply_seconds
        self._call_seconds = settings.call_timeout_seconds
        self._session: Session[_Slot] = Session(new_connection(settings), new_request_ids())
        self._output = memoryview(self._session.hello())
        self._selector = selectors.DefaultSelector()
        self._selector.register(sock, selectors.EVENT_READ)
        # Stays true when an exception from outside ends an exchange at any point.
        self._is_amid_exchange = False

    @property
    def is_usable(self) -> bool:
        """Whether calls can be submitted."""
        return self._session.lost is None

    @property
    def lost(self) -> Cause | None:
        """Why the connection is over, or `None` while it is not."""
        return self._session.lost

    def handshake(self, deadline: float) -> None:
        """Send the hello and wait for the server's. Raise `ConnectError`, `TimeoutError`."""
        while not self._session.is_ready:
            if self._session.lost is not None:
                raise self._session.lost.not_connected()
            if not self._step(deadline):
                raise TimeoutError

    def poll(self) -> None:
        """Handle what has arrived since the last call: late replies, or the end of the connection.

        Gives the connection up when a late reply is overdue.
        """
        if self._is_amid_exchange:
            self.abort(Cause.io_error("interrupted"))
        if self._session.lost is not None:
            return
        self._is_amid_exchange = True
        self._read()
        self._is_amid_exchange = False
        oldest = self._session.oldest_abandonment()
        if oldest is not None and oldest + self._late_seconds <= time.monotonic():
            self.abort(Cause.io_error(f"no reply {self._late_seconds:g} s after its call ended"))

    def exchange_all(
        self, calls: Sequence[Call[object] | RawCommand], seconds: float | None
    ) -> list[Outcome]:
        """Send many commands, at most `in_flight_max` ahead of their replies; return outcomes.

        When the time is over, calls without a reply end as interrupted. The connection stays
        usable; the next call drops their late replies.
        """
        if not self._session.has_server_limits and depends_on_server(c.command for c in calls):
            self._probe_server(seconds)
        deadline = None if seconds is None else time.monotonic() + seconds
        tickets: list[Ticket[_Slot]] = []
        self._is_amid_exchange = True
        try:
            if self._submit_and_wait(calls, tickets, deadline):
                outcomes = [_outcome(ticket) for ticket in tickets]
            else:
                assert seconds is not None
                outcomes = self._timed_out(calls, tickets, self._timeout_cause(seconds))
        except BaseException:
            self.abort(Cause.io_error("interrupted"))
            raise
        self._is_amid_exchange = False
        return outcomes

    def transact(
        self, plan: TransactionPlan, seconds: float | None
    ) -> tuple[Reply, ...] | ClientError:
        """Run a transaction and return its outcome. A timeout closes the connection."""
        if not self._session.has_server_limits and depends_on_server(plan.commands):
            self._probe_server(seconds)
        deadline = None if seconds is None else time.monotonic() + seconds
        burst: tuple[Command, ...] | None = plan.first_burst()
        self._is_amid_exchange = True
        try:
            while burst is not None:
                tickets = [self._submit(command, reads_only=False) for command in burst]
                while self._session.unanswered:
                    if not self._step(deadline):
                        assert seconds is not None
                        return plan.interruption(self._timeout_cause(seconds))
                burst = plan.next_burst([_outcome(ticket) for ticket in tickets])
        finally:
            if burst is not None or plan.must_close:
                self.abort(Cause.io_error("a transaction was left in an unknown state"))
        self._is_amid_exchange = False
        assert plan.outcome is not None, "ended without an outcome"
        return plan.outcome

    def abort(self, cause: Cause) -> None:
        """Close the connection. What is unanswered ends as interrupted."""
        self._session.lose(cause)
        self._deliver()
        self._output = memoryview(b"")
        self._selector.close()
        self._socket.close()

    def _probe_server(self, seconds: float | None) -> None:
        info, health = self.exchange_all([RawCommand(Info()), RawCommand(Health())], seconds)
        self._session.set_server_limits(info, health)

    def _submit(self, command: Command, *, reads_only: bool) -> Ticket[_Slot]:
        ticket = self._session.submit(_Slot(), command, reads_only=reads_only)
        if self._session.lost is not None:
            self._deliver()
        return ticket

    def _submit_and_wait(
        self,
        calls: Sequence[Call[object] | RawCommand],
        tickets: list[Ticket[_Slot]],
        deadline: float | None,
    ) -> bool:
        """Submit the calls and wait for all replies. Return false at the deadline."""
        while len(tickets) < len(calls) or self._session.unanswered:
            while len(tickets) < len(calls) and self._session.unanswered < self._in_flight_max:
                call = calls[len(tickets)]
                tickets.append(self._submit(call.command, reads_only=call.reads_only))
            if not self._step(deadline):
                return False
        return True

    def _timeout_cause(self, seconds: float) -> Cause:
        # A call that waited for another thread had less than the whole time, which the user knows.
        return Cause.timeout(self._call_seconds or seconds)

    def _timed_out(
        self, calls: Sequence[Call[object] | RawCommand], tickets: list[Ticket[_Slot]], cause: Cause
    ) -> list[Outcome]:
        now = time.monotonic()
        outcomes: list[Outcome] = []
        for ticket in tickets:
            settled = ticket.waiter.outcome
            if settled is None:
                outcomes.append(self._session.interruption(ticket, cause))
                self._session.abandon(ticket, now)
            else:
                outcomes.append(settled)
        self._deliver()
        return outcomes + [cause.not_sent() for _ in calls[len(tickets) :]]

    def _step(self, deadline: float | None) -> bool:
        """Write what can be written, then wait for input once. Return false at the deadline."""
        self._write()
        if self._session.lost is not None or (
            self._session.is_ready and not self._session.unanswered
        ):
            return True
        if not self._wait(deadline):
            return False
        self._read()
        return True

    def _wait(self, deadline: float | None) -> bool:
        if isinstance(self._socket, ssl.SSLSocket) and self._socket.pending():
            return True
        events = selectors.EVENT_READ | (selectors.EVENT_WRITE if self._output else 0)
        if self._selector.get_key(self._socket).events != events:
            self._selector.modify(self._socket, events)
        if deadline is None:
            return bool(self._selector.select())
        return bool(self._selector.select(max(0.0, deadline - time.monotonic())))

    def _write(self) -> None:
        try:
            while self._output or (self._session.is_ready and self._session.has_waiting):
                if not self._output:
                    self._output = memoryview(self._session.pop_output(_WRITE_BYTES_MAX))
                    self._deliver()
                if self._output:
                    self._output = self._output[self._socket.send(self._output) :]
        except (BlockingIOError, ssl.SSLWantWriteError, ssl.SSLWantReadError):
            return
        except OSError as error:
            if not is_from_system(error):
                raise
            # A last message of the server explains more than our broken pipe.
            self._read()
            self.abort(Cause.io_error(describe_os_error(error)))

    def _read(self) -> None:
        try:
            data = self._socket.recv(_READ_BYTES)
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return
        except OSError as error:
            if not is_from_system(error):
                raise
            self.abort(Cause.io_error(describe_os_error(error)))
            return
        if data:
            self._session.receive_data(data)
        else:
            self._session.receive_eof()
        if self._session.lost is None:
            self._deliver()
        else:
            self.abort(self._session.lost)

    def _deliver(self) -> None:
        for slot, outcome in self._session.pop_settled():
            slot.outcome = outcome


def dial(settings: Settings, login: tuple[str, str] | None) -> SocketLink:
    """Return a connection that is ready for calls: name, TCP, TLS, hello, login in one timeout.

    Raise `ConnectError`, a `ServerError` when the login is refused, `InvalidCallError` when it
    cannot be put on the wire, and `ConfigurationError` for unusable names and files.
    """
    deadline = time.monotonic() + settings.connect_timeout_seconds
    try:
        sock = _open_socket(settings, deadline)
        try:
            link = SocketLink(sock, settings)
        except BaseException:
            sock.close()
            raise
        try:
            link.handshake(deadline)
            if login is not None:
                _log_in(link, login, deadline)
        except BaseException:
            link.abort(Cause.io_error("given up while connecting"))
            raise
    except ClientError:
        raise
    except (OSError, ValueError) as error:
        if _is_interruption(error, deadline):
            raise
        raise dial_error(error, settings) from error
    return link


def dial_leader(route: Route, login: tuple[str, str] | None) -> SocketLink:
    """Return a connection to the one server of a route, or to the node that leads the cluster.

    Raise the same as `dial`.
    """
    if route.is_single:
        return dial(route.only, login)
    deadline = time.monotonic() + route.connect_seconds
    failure: ClientError = route.no_leader()
    while (left := deadline - time.monotonic()) > 0:
        try:
            link = dial(route.next(left), login)
            (health,) = link.exchange_all([RawCommand(Health())], left)
            if leads(health):
                return link
            link.abort(Cause.io_error("its node does not lead the cluster"))
        except ClientError as error:
            if not concerns_one_node(error):
                raise
            failure = error
        if route.is_at_start:
            time.sleep(PAUSE_SECONDS)
    raise failure


def _is_interruption(error: Exception, deadline: float) -> bool:
    """Whether the handler of a signal raised a TimeoutError, before the time given was over."""
    return (
        isinstance(error, TimeoutError)
        and not is_from_system(error)
        and time.monotonic() < deadline - _CLOCK_SECONDS
    )


def _open_socket(settings: Settings, deadline: float) -> socket.socket:
    if settings.socket_path is not None:
        return _local_socket(settings.socket_path, deadline)
    context = None if settings.tls is None else tls_context(settings.tls)
    sock = _connected_socket(settings.host, settings.port, deadline)
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if context is not None:
            sock.settimeout(max(0.001, deadline - time.monotonic()))
            sock = context.wrap_socket(sock, server_hostname=settings.tls_name)
        sock.setblocking(False)  # noqa: FBT003 - the name of the method says what it means
    except BaseException:
        sock.close()
        raise
    return sock


def _local_socket(path: str, deadline: float) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        # It waits where the server's queue of connections is full.
        sock.settimeout(max(0.001, deadline - time.monotonic()))
        sock.connect(path)
        sock.setblocking(False)  # noqa: FBT003 - as above
    except BaseException:
        sock.close()
        raise
    return sock


def _connected_socket(host: str, port: int, deadline: float) -> socket.socket:
    """Try the addresses of the host in turn. Raise the error of the last one.

    Each may take its share of the time that is left, so that one that does not answer neither
    holds up the caller beyond the deadline nor keeps the others from being tried.
    """
    failure: OSError | None = None
    addresses = look_up(host, port, max(0.0, deadline - time.monotonic()))
    for tried, (family, kind, protocol, _, address) in enumerate(addresses):
        left_seconds = deadline - time.monotonic()
        if left_seconds <= 0:
            raise TimeoutError from failure
        sock = socket.socket(family, kind, protocol)
        share_seconds = left_seconds / (len(addresses) - tried)
        try:
            sock.settimeout(share_seconds)
            sock.connect(address)
        except OSError as error:
            sock.close()
            if _is_interruption(error, deadline - left_seconds + share_seconds):
                raise
            failure = error
        except BaseException:
            sock.close()
            raise
        else:
            return sock
    raise failure or OSError("the name of the host has no address")


def _log_in(link: SocketLink, login: tuple[str, str], deadline: float) -> None:
    auth = RawCommand(Auth(*login))
    (outcome,) = link.exchange_all([auth], max(0.0, deadline - time.monotonic()))
    if isinstance(outcome, CallTimeoutError | NotSentTimeoutError):
        # Report the whole time to connect, not the part that was left for the login.
        raise TimeoutError from outcome
    failure = login_failure(outcome)
    if failure is not None:
        raise failure
    check_login(outcome)


def _outcome(ticket: Ticket[_Slot]) -> Outcome:
    assert ticket.waiter.outcome is not None, "not settled"
    return ticket.waiter.outcome
