"""One connection: from its bytes to requests, and how much of its work may be in memory.

Flow control and backpressure
-----------------------------

A session processes no requests while any reason in `Hold` exists. Events that it has received and
not processed wait in `_stalled`. Reading is paused meanwhile, so these come from a few reads at
most. Thus a client that does not read, sends half a request or sends nothing takes a bounded amount
of memory and delays no other client. A client that asks for much work at once does not either: the
loop serves others between its commands.

Gaps
----

When a write of a served connection fails or has an unknown outcome, the rest of its pipeline must
not be applied without it. So writes are refused until the session has no input left, also not in
its socket: only what arrives after that can be a reaction to the error.

Unauthenticated clients
-----------------------

Until a client has logged in, one request at a time is decoded. The rest waits as received, still
compressed, and the registry limits it for all such clients together.

The handshake timeout is a deadline for the login, which refused commands and failed logins do not
extend. An answered PING replaces it with the idle timeout, since monitors never log in. They keep
all other limits, and the registry evicts them when it needs their connection slots.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Final, cast

import vaylix_protocol as vtp
from vaylix_protocol import ErrorReply, Event, GetRun, LocalProtocolError, Reply, Request, SetRun
from vaylix_protocol.error_text import describe_exception
from vaylix_server.access.authenticator import Presence
from vaylix_server.cluster.network.wire import PEER_NAME
from vaylix_server.commands.actions import Action, End, HandOver, Poll, Read, Retry, Start, Submit
from vaylix_server.commands.audited import name_of
from vaylix_server.commands.dispatcher import Dispatcher
from vaylix_server.commands.handlers.prefixes import may_read
from vaylix_server.connections.confirmed_reads import ConfirmedReads
from vaylix_server.connections.data_path import DataPath
from vaylix_server.connections.fast_path import GETS_PER_STEP_MAX, OUT_BYTES_MAX
from vaylix_server.connections.flow_control import (
    SESSION_WEIGHT_MAX,
    Hold,
    has_input,
    peer_of,
    presence_of,
    tune,
    unauthenticated_frame_bytes,
)
from vaylix_server.connections.idle_timer import IdleTimer
from vaylix_server.connections.replies import ReplyQueue
from vaylix_server.connections.sender import Sender
from vaylix_server.plain_requests import PlainRun
from vaylix_server.status.clients import ClientStatus

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Sequence

    from vaylix_server.commands.caller import Caller
    from vaylix_server.connections.registry import SessionRegistry
    from vaylix_server.state.machine import Outcome
    from vaylix_server.waits.registry import Wait
    from vaylix_server.write.run import Run

__all__ = ["Session"]

# How long a closing connection may take to send its last replies. Not Final: tests shorten it.
LINGER_SECONDS = 10.0
# How long a session may occupy the loop, except for a single long command. Tests shorten it, too.
TURN_SECONDS = 0.005
# A constant, since a union would be created for each request.
_RUNS: Final = (GetRun, SetRun)
_IN_DOUBT: Final = vtp.ErrorCode.ACK_TIMEOUT.code


class Session:
    """The server side of one connection, with the interface of `asyncio.Protocol`.

    Not a subclass of it: a class that is compiled cannot have a base that is not.
    """

    def __init__(self, caller: Caller, registry: SessionRegistry) -> None:
        self._services = services = caller.services
        # Used for each request, so without another lookup.
        self._write_path = services.run_path
        self._metrics = services.metrics
        self._loop = services.loop
        self._outbox = registry.outbox
        self._loop_time = services.loop.time
        self._slow_seconds = services.settings.slow_command_threshold_ms / 1000
        self._registry = registry
        self._connection = vtp.Connection(vtp.Role.SERVER, services.protocol_settings)
        self._transport: asyncio.Transport | None = None
        self._sender: Sender | None = None
        self._caller = caller
        self._dispatcher = Dispatcher(self._caller)
        self._holds = Hold.NOTHING
        # Always `bool(self._holds)`: read for each request, and a plain bool is much quicker.
        self._is_held = False
        # The last read was exactly one fast-path request, so the next one begins a frame.
        self._expects_single = False
        self._stalled: deque[Event] = deque()
        self.replies = ReplyQueue(self._connection, services.keyspace, services.metrics)
        self._data_path = DataPath(
            self, caller, self._connection, self.replies, self._dispatcher.audit
        )
        self._confirmed = None if services.cluster is None else ConfirmedReads(caller, self.replies)
        # Number of requests that were submitted or started. Their duration is measured at the end.
        self._submitted = 0
        # The time that reads use, the same for all requests of one read from the socket.
        self._now_ms = 0
        self._last_buffered_bytes = 0
        self._connected_at = services.loop.time()
        self._last_kind: type[object] | None = None  # Not the request: it can be large.
        # Measures the time since the last request or answer.
        self._timer = IdleTimer(services.loop, self)
        self._has_failed_login = False
        # The deadline has passed during a login, which is therefore the last attempt.
        self._is_overdue = False
        self._linger: asyncio.TimerHandle | None = None
        self._wait: Wait | None = None
        # The READ PREFIX that was postponed has its turn.
        self._has_prefix_turn = False
        self.number = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the deadline for the login."""
        # The transports of uvloop have the interface, but not the base class.
        self._transport = transport = cast("asyncio.Transport", transport)
        caller = self._caller
        caller.address, caller.peer = peer_of(transport)
        caller.presence = partial(presence_of, transport)
        tune(transport)
        self._sender = Sender(transport)
        self._registry.add(self)
        caller.number = self.number
        self._timer.start(self._services.settings.handshake_timeout_seconds, is_deadline=True)
        if not caller.is_authenticated:
            self._limit_unauthenticated()

    def connection_lost(self, _exc: Exception | None) -> None:
        """Drop replies and requests that wait; submitted writes are settled all the same."""
        # Session and transport hold each other, and the garbage collector runs seldom.
        self._transport = None
        self._sender = None
        self._caller.presence = lambda: Presence.GONE
        self.replies.is_muted = True
        self._hold(Hold.ENDING)
        self._close_run()
        self._stalled.clear()
        self.replies.out.clear()
        self._timer.close()
        self._data_path.close()
        if self._wait is not None:
            self._wait.cancel()
            self._wait = None
        if self._confirmed is not None:
            self._confirmed.close()
        if self._linger is not None:
            self._linger.cancel()
        self._registry.remove(self)

    def eof_received(self) -> bool:
        """Answer all earlier requests, then close; True keeps the transport open for that."""
        self._receive(self._connection.receive_eof())
        return True

    def end(self, reason: str) -> None:
        """Close after the replies to all earlier requests. An empty reason is not logged."""
        if reason:
            self._services.log.warning("server.connection", f"{self._caller.label} {reason}")
        self._hold(Hold.ENDING)
        self._stalled.clear()
        self._close_run()
        self._close_when_answered()

    def stop(self) -> None:
        """Read no further request; close once all that were read are answered."""
        if self._transport is not None:
            self._transport.pause_reading()
        if self._holds & Hold.ENDING:
            return
        if self._holds:
            # Requests that wait were received before the stop, so they are answered, too.
            self._stalled.extend(self._connection.receive_eof())
            if self._wait is not None:
                self._wait.stop()
        else:
            self.end("")

    def abort(self) -> None:
        """Close at once."""
        if self._transport is not None:
            self._transport.abort()

    def _close_when_answered(self) -> None:
        answered = self.replies.is_muted or not self.replies.waiting
        if self._holds & Hold.ENDING and answered and self._transport is not None:
            self.write_out()
            # The transport first sends what it has buffered. That must not take for ever.
            self._transport.close()
            self._timer.stop()
            if self._linger is None:
                self._linger = self._services.loop.call_later(LINGER_SECONDS, self.abort)

    def status(self) -> ClientStatus:
        """Return the line of SHOW CLIENTS."""
        now, kind = self._loop_time(), self._last_kind
        return ClientStatus(
            username=self._caller.username or "",
            address=self._caller.peer,
            age_seconds=now - self._connected_at,
            idle_seconds=now - self._timer.last_active if self._wait is None else 0.0,
            last_command=self._caller.last_name or ("none" if kind is None else name_of(kind)),
            waiting_bytes=self._transport.get_write_buffer_size() if self._transport else 0,
        )

    def is_busy(self) -> bool:
        """Return whether the client waits for us."""
        return bool(self.replies.waiting) or bool(self._holds & ~Hold.OUTPUT) or self._is_reading()

    def is_in_first_login(self) -> bool:
        """Return whether an unauthenticated client waits for its first password check."""
        return bool(self._holds & Hold.BARRIER) and not self._has_failed_login

    def on_timeout(self) -> None:
        """Close the connection, but first answer a login or writes that are in progress."""
        if self._holds & Hold.BARRIER:
            self._is_overdue = True
            return
        self._metrics.idle_disconnects += 1
        if self.replies.waiting:
            self.end("")
        else:
            self.abort()

    def _is_reading(self) -> bool:
        """Return whether the client has read some of its replies since the last call."""
        assert self._transport is not None
        before = self._last_buffered_bytes
        self._last_buffered_bytes = self._transport.get_write_buffer_size()
        return self._last_buffered_bytes < before

    def data_received(self, data: bytes) -> None:
        """Process the requests in `data`, or keep them for later."""
        if self._expects_single and not self._is_held and self._handle_single(data):
            return
        if self._confirmed is not None:
            self._confirmed.on_input()
        self._caller.received_count += 1
        connection = self._connection
        events = connection.receive_data(data)
        self._expects_single = False
        if len(events) == 1 and not self._is_held and not connection.has_more:
            event = events[0]
            if isinstance(event, PlainRun) or (
                isinstance(event, _RUNS) and len(event.keys) <= GETS_PER_STEP_MAX
            ):
                is_single = isinstance(event, PlainRun) and event.count == 1
                rest = self._handle_short_run(event)
                if not rest:
                    self._expects_single = is_single and not connection.buffered_bytes
                    return
                events = list(rest)
        if events:
            self._receive(events)
        if not self._caller.is_authenticated:
            self._note_waiting()

    def _handle_single(self, data: bytes) -> bool:
        """Process `data` if it is a single fast-path request, bypassing the protocol's parser."""
        # One lookup in memory is no slow command, so only histograms want its time.
        started = 0.0 if self._metrics.histograms is None else monotonic()
        self._caller.refresh_rights()
        turn = self._loop_time()
        if not self._data_path.handle_single(data, self._write_path.read_time_in(turn)):
            return False
        self._timer.last_active = turn
        if self._data_path.run is not None:
            self._last_kind = SetRun
            self._close_run(is_single=True)
            return True
        self._last_kind = GetRun
        self._send_soon()
        if started:
            self._count_slow(started, 1)
        return True

    def _send_soon(self) -> None:
        # A client that does not read is noticed by a write, so much output never waits.
        is_small = self.replies.out_bytes <= OUT_BYTES_MAX
        # Only for the first write, so that further ones cannot prolong the wait.
        if is_small and len(self.replies.waiting) == 1:
            self._outbox.hold_for_write(self, self._loop)
        elif not (is_small and self._outbox.holds_back(self, self.number, self._loop)):
            self.write_out()

    def _handle_short_run(self, run: GetRun | SetRun | PlainRun) -> Sequence[Event]:
        """Process one short run, like `_work` but quicker; return the rest of it.

        A client that waits for each answer needs two system calls for a request, and any time
        spent beside them counts.
        """
        started, data_path = monotonic(), self._data_path
        requests = self._metrics.requests - self._submitted
        self._caller.refresh_rights()
        self._timer.last_active = turn = self._loop_time()
        now_ms = self._write_path.read_time_in(turn)
        try:
            if isinstance(run, PlainRun):
                self._last_kind = SetRun if run.ends_with_set else GetRun
                rest = data_path.handle_native(run, now_ms)
            elif isinstance(run, SetRun):
                self._last_kind = SetRun
                rest = data_path.handle_sets(run)
            else:
                self._last_kind = GetRun
                rest = data_path.handle_gets(run, now_ms)
        except Exception as error:  # noqa: BLE001 - handled there, or raised again.
            return self._on_error(run, error)
        if data_path.run is not None:
            self._close_run()
        if self.replies.out:
            if rest:
                self.write_out()
            else:
                self._send_soon()
            self._count_slow(started, self._metrics.requests - self._submitted - requests)
        return rest

    def _receive(self, events: Sequence[Event]) -> None:
        self._timer.last_active = self._loop_time()
        if not self._is_held:
            self._work(events)
            self._process_backlog()
        elif not self._holds & Hold.ENDING:
            self._stalled.extend(events)
            if self._wait is not None:
                self._read_during(self._wait)

    def _work(self, events: Sequence[Event]) -> None:
        """Process events until a reason to stop comes up, and keep the rest for later."""
        pending = deque(events)
        assert not self._is_held
        started, requests = monotonic(), self._metrics.requests - self._submitted
        self._now_ms = self._write_path.read_time_ms()
        self._caller.refresh_rights()
        while pending and not self._is_held:
            event, confirmed = pending.popleft(), self._confirmed
            if confirmed is not None and confirmed.applies_to(event):
                rest = self._handle_confirmed(event, confirmed)
            else:
                rest = self._handle_event(event)
            if rest:
                pending.extendleft(reversed(rest))
            if self.replies.weight >= SESSION_WEIGHT_MAX:
                self._hold(Hold.IN_FLIGHT)
            if self.replies.out_bytes > OUT_BYTES_MAX:
                self.write_out()
            if pending and monotonic() - started >= TURN_SECONDS:
                self._yield_to_loop()
        if pending and not self._holds & Hold.ENDING:
            self._stalled.extendleft(reversed(pending))
        if self._wait is not None:
            self._read_during(self._wait)
        self._close_run()
        if self._caller.is_behind_gap and not self._holds & Hold.BARRIER:
            self._end_gap_if_drained()
        self.write_out()
        self._count_slow(started, self._metrics.requests - self._submitted - requests)

    def _handle_confirmed(self, event: Event, confirmed: ConfirmedReads) -> Sequence[Event]:
        """Process an event once this node is known to be current; return what is left of it."""
        confirmation = confirmed.take()
        if confirmation is None:
            self._close_run()
            self._hold(Hold.CONFIRMATION)
            confirmed.request(partial(self._release, Hold.CONFIRMATION))
            return (event,)
        if isinstance(confirmation, ErrorReply):
            assert isinstance(event, Request)
            self._act(event.request_id, self._dispatcher.refuse(event, confirmation))
            return ()
        now_ms, self._now_ms = self._now_ms, confirmation
        rest = self._handle_event(event)
        self._now_ms = now_ms
        return rest

    def _handle_event(self, event: Event) -> Sequence[Event]:
        """Process one event; return the rest of a run."""
        try:
            if isinstance(event, PlainRun):
                self._last_kind = SetRun if event.ends_with_set else GetRun
                return self._data_path.handle_native(event, self._now_ms)
            if isinstance(event, GetRun):
                self._last_kind = GetRun
                return self._data_path.handle_gets(event, self._now_ms)
            if isinstance(event, SetRun):
                self._last_kind = SetRun
                return self._data_path.handle_sets(event)
            if isinstance(event, Request):
                self._last_kind = kind = type(event.command)
                if (kind is vtp.Wait or kind is vtp.ReadPrefix) and self._postpones(event):
                    return (event,)
                self._act(event.request_id, self._dispatcher.handle(event))
            else:
                self._on_event(event)
        except Exception as error:  # noqa: BLE001 - handled there, or raised again.
            return self._on_error(event, error)
        return ()

    def _on_error(self, event: Event | PlainRun, error: Exception) -> Sequence[Event]:
        """Let a programming error end one request, not the connection; return what is left."""
        if isinstance(error, LocalProtocolError):
            self.end(describe_exception(error))
        elif isinstance(event, PlainRun):
            return event.runs()
        elif isinstance(event, GetRun):
            # None of them is answered yet; one by one, the others will be.
            return event.requests()
        elif isinstance(event, Request):
            self._reply(event.request_id, self._caller.report(error))
        else:
            raise error
        return ()

    def _on_event(self, event: Event) -> None:
        if isinstance(event, vtp.ClientHello):
            self._on_hello(event)
        elif isinstance(event, vtp.ConnectionBroken):
            # Clients often leave in the middle of a frame; that is not logged.
            left = event.error.error_code is vtp.ErrorCode.UNEXPECTED_END_OF_FRAME
            self.end("" if left else describe_exception(event.error))
        else:
            assert isinstance(event, vtp.ConnectionClosed)
            self.end("")

    def _on_hello(self, hello: vtp.ClientHello) -> None:
        services = self._services
        is_peer = services.cluster is not None and hello.client_name == PEER_NAME
        needs_none = is_peer or self._caller.is_local or self._connection.is_rejected
        has_slot = needs_none or self._registry.admit(self)
        if not has_slot:
            self.replies.put(
                self._connection.reject(vtp.error_reply(vtp.ErrorCode.CONNECTION_SLOTS_CLOSED))
            )
            self.end("refused: all connections are in use")
            return
        self.replies.put(self._connection.accept(hello, services.new_server_id()))
        if self._connection.is_rejected:
            self.end("refused: unsupported protocol version")
            return
        self._dispatcher.has_free_health_check = hello.client_name == "vaylix-healthcheck"
        if services.cluster is not None and hello.capabilities & vtp.Capabilities.LEADER_READS:
            self._caller.reads_at_leader = True
            self._caller.set_served(is_served=False)
        if self._caller.reads_at_leader or self._caller.is_served:
            self._data_path.submit_all_reads()
        # Another node takes no slot. It has to ask for its stream before the deadline.
        if self._caller.is_authenticated and not is_peer:
            self._on_authenticated()

    def _limit_unauthenticated(self) -> None:
        """Limit a client without a login: also one whose user was dropped."""
        self._connection.one_at_a_time = True
        self._connection.limit_input(unauthenticated_frame_bytes(self._services.settings))
        self._registry.note_unauthenticated(self)
        self._timer.start(self._services.settings.handshake_timeout_seconds, is_deadline=True)

    def _on_authenticated(self) -> None:
        """Lift the limits of `_limit_unauthenticated`."""
        self._connection.one_at_a_time = False
        self._connection.limit_input(vtp.FRAME_BYTES_MAX)
        self._registry.note_login(self)
        self._has_failed_login = self._is_overdue = False
        self._lift_deadline()

    def _lift_deadline(self) -> None:
        """Replace the deadline for the login with the idle timeout, if there is one."""
        self._timer.stop()
        if (limit_seconds := self._services.settings.idle_timeout_seconds) is not None:
            self._timer.start(limit_seconds)

    def _count_slow(self, started: float, requests: int, run: Run | None = None) -> None:
        """Count slow commands; the time of all counts for each that is answered with them."""
        # Not the time of the loop, which does not advance during a callback.
        histograms = self._metrics.histograms
        if not self._slow_seconds and histograms is None:
            return
        seconds = monotonic() - started
        if histograms is None and seconds < self._slow_seconds:
            return
        kind = self._last_kind if run is None else run.last_kind
        if histograms is not None and run is not None:
            for each, count in run.kinds().items():
                histograms.note_requests(each, seconds, count)
        elif histograms is not None and requests and kind is not None:
            # No SET is answered at once: these are the GETs in front of it.
            histograms.note_requests(GetRun if kind is SetRun else kind, seconds, requests)
        if self._slow_seconds and seconds >= self._slow_seconds:
            self._metrics.slow_commands += requests
            if requests and self._dispatcher.audit is not None and kind is not None:
                self._dispatcher.audit.slow(kind, seconds, requests)

    def _hold(self, reason: Hold) -> None:
        if not self._is_held and self._transport is not None:
            self._transport.pause_reading()
        self._holds |= reason
        self._is_held = True

    def _release(self, reason: Hold) -> None:
        self._holds &= ~reason
        self._is_held = bool(self._holds)
        self._process_backlog()
        if not self._is_held and self._transport is not None:
            self._transport.resume_reading()
        self._note_waiting()

    def _note_waiting(self) -> None:
        """Report to the registry how many bytes wait for a client without a login."""
        connection, waiting_bytes = self._connection, 0
        if self._transport is None:
            return
        if not self._caller.is_authenticated:
            if not connection.one_at_a_time:
                self._limit_unauthenticated()
            waiting_bytes = connection.buffered_bytes
            # Below the high-water mark, unread output is not reported.
            if self._holds & Hold.OUTPUT:
                waiting_bytes += self._transport.get_write_buffer_size()
        self._registry.note_waiting(self, waiting_bytes)

    def _process_backlog(self) -> None:
        """Process events that were kept, then those that are still in the connection."""
        if not self._stalled and not self._connection.has_more:
            return
        started = monotonic()
        while not self._is_held:
            if self._stalled:
                events: Sequence[Event] = list(self._stalled)
                self._stalled.clear()
            elif self._connection.has_more:
                events = self._connection.receive_data(b"")
            else:
                return
            self._work(events)
            if self._connection.has_more and monotonic() - started >= TURN_SECONDS:
                self._yield_to_loop()

    def _yield_to_loop(self) -> None:
        if not self._is_held:
            self._hold(Hold.TURN)
            self._services.loop.call_soon(self._release, Hold.TURN)

    def pause_writing(self) -> None:
        """Process no further requests: the client does not read its replies."""
        self._hold(Hold.OUTPUT)

    def resume_writing(self) -> None:
        """Process requests again."""
        self._release(Hold.OUTPUT)

    def _act(self, request_id: bytes, action: Action) -> None:
        """Carry out the action for a request."""
        if isinstance(action, Submit):
            self._data_path.write(request_id, action)
        elif isinstance(action, Read):
            self._read(request_id, action)
        elif isinstance(action, Start):
            # In this order: if `begin` fails, nothing would end the hold.
            action.begin(partial(self._finish, request_id, monotonic()))
            self._submitted += 1
            self._hold(Hold.BARRIER)
        elif isinstance(action, Poll):
            self._wait = action.begin(partial(self._finish_wait, request_id))
            self._submitted += 1
            self._hold(Hold.WAIT)
        elif isinstance(action, Retry):
            self._close_run()
            action.begin(self, partial(self._retry, action.request))
            self._hold(Hold.BARRIER)
        elif isinstance(action, End):
            self.end(action.reason)
        elif isinstance(action, HandOver):
            self._hand_over(request_id, action.make_protocol)
        else:
            if self._timer.is_deadline and self._is_monitor(action):
                self._lift_deadline()
            self._reply(request_id, action)

    def _read(self, request_id: bytes, action: Read) -> None:
        # In a run with writes it would be forwarded, and need the index of the leader.
        is_apart = self._caller.is_served and self._last_kind is vtp.ReadPrefix
        if is_apart:
            self._close_run()
        self._data_path.read(request_id, action, self._now_ms)
        if is_apart:
            self._close_run()

    def _is_monitor(self, reply: Reply) -> bool:
        """Return whether `reply` answers the PING of a client that the registry can evict."""
        return (
            self._last_kind is vtp.Ping
            and not isinstance(reply, ErrorReply)
            and self._registry.has_slot(self)
        )

    def _hand_over(self, request_id: bytes, make_protocol: Callable[[], asyncio.Protocol]) -> None:
        """Hand the connection over to the protocol between nodes."""
        self._reply(request_id, vtp.Ok())
        self.write_out()
        transport = self._transport
        if transport is None or self.replies.waiting:
            self.end("requested a peer stream while writes were pending")
            return
        self.connection_lost(None)
        protocol = make_protocol()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)

    def _finish(self, request_id: bytes, started: float, outcome: Reply | Exception) -> None:
        """Send the reply for which further requests waited, and process them."""
        reply = self._caller.report(outcome) if isinstance(outcome, Exception) else outcome
        self._reply(request_id, reply)
        if self._caller.is_served and isinstance(reply, ErrorReply) and reply.code == _IN_DOUBT:
            self._caller.set_behind_gap(is_behind=True)
        if self._caller.is_behind_gap:
            self._end_gap_if_drained()
        self.write_out()
        self._count_slow(started, 1)
        if self._connection.one_at_a_time:
            self._after_login()
        self._release(Hold.BARRIER)

    def _end_gap_if_drained(self) -> None:
        """Accept writes again if no input is left; called before replies leave."""
        connection, transport = self._connection, self._transport
        if self._stalled or connection.has_more or connection.buffered_bytes:
            return
        if transport is not None and not has_input(transport):
            self._caller.set_behind_gap(is_behind=False)

    def _postpones(self, request: Request) -> bool:
        """Hold a WAIT behind earlier writes, and READ PREFIX until it has its index and turn."""
        command, services = request.command, self._services
        if isinstance(command, vtp.Wait):
            if self.replies.waiting:
                self._hold(Hold.IN_FLIGHT)
        elif isinstance(command, vtp.ReadPrefix) and may_read(self._caller, command.prefix):
            if not services.index.is_ready_for(command.prefix):
                self._hold(Hold.PREFIX)
                services.index.when_ready(partial(self._release, Hold.PREFIX))
            elif self._has_prefix_turn:
                self._has_prefix_turn = False
            elif not services.prefix_reads.admit(command.prefix, self._on_prefix_turn):
                self._hold(Hold.PREFIX)
        return self._is_held

    def _on_prefix_turn(self) -> None:
        self._has_prefix_turn = True
        self._release(Hold.PREFIX)

    def _read_during(self, wait: Wait) -> None:
        """Read until the next request or the end of the input, and then end the WAIT."""
        if self._transport is None:
            return
        if self._stalled or self._connection.has_more:
            self._transport.pause_reading()
            wait.end()
        else:
            self._transport.resume_reading()

    def _finish_wait(self, request_id: bytes, outcome: Reply | Exception) -> None:
        """Answer a WAIT; its duration is neither a latency nor idle time."""
        self._wait = None
        reply = self._caller.report(outcome) if isinstance(outcome, Exception) else outcome
        self._reply(request_id, reply)
        self.write_out()
        self._timer.last_active = self._loop_time()
        self._release(Hold.WAIT)

    def _retry(self, request: Request) -> None:
        if not self._holds & Hold.ENDING:
            self._stalled.appendleft(request)
        self._release(Hold.BARRIER)

    def _after_login(self) -> None:
        if self._caller.is_authenticated:
            self._on_authenticated()
            return
        self._has_failed_login = True
        if self._is_overdue:
            self._metrics.idle_disconnects += 1
            self.end("")

    def _reply(self, request_id: bytes, reply: Reply) -> None:
        """Send a reply after all earlier ones, or SRV-013 instead of one that is too large."""
        self._close_run()
        try:
            frame = self.replies.encode(request_id, reply)
        except LocalProtocolError as error:
            self.end(describe_exception(error))
            return
        self.replies.put(frame)

    def _close_run(self, *, is_single: bool = False) -> None:
        """Submit the run that was gathered, if there is one."""
        run, self._data_path.run = self._data_path.run, None
        if run is None:
            return
        if self.replies.weight >= SESSION_WEIGHT_MAX:
            self._hold(Hold.IN_FLIGHT)
        self._submitted += run.count
        write_path = self._caller.run_path
        if is_single:
            write_path.submit_single(run)
        else:
            write_path.submit(run)
        if write_path.is_full and not self._holds & Hold.BACKPRESSURE:
            self._hold(Hold.BACKPRESSURE)
            write_path.when_capacity(lambda: self._release(Hold.BACKPRESSURE))

    def write_out(self) -> None:
        """Send the replies that are ready."""
        if self.replies.out:
            data = self.replies.pop_out()
            if self._sender is not None:
                self._sender.send(data)

    # Called by the write path.

    def settle(self, run: Run, results: Sequence[Outcome]) -> None:
        """Encode the replies of the oldest run."""
        self._count_slow(run.started, run.count, run)
        if run.is_served and run.access_revision != self._services.access.revision:
            # It may have been admitted under rights that were outdated even then.
            run.readable = self._caller.readable_by(run.principal)
        if self._data_path.audit is not None:
            self._data_path.audit.settled(run, results)
        try:
            self.replies.settle(run, results)
        except LocalProtocolError as error:
            self.end(describe_exception(error))

    def fail(self, run: Run, reply: ErrorReply) -> None:
        """Answer every write of the oldest run with an error."""
        if run.is_served and run.logged_count:
            self._caller.set_behind_gap(is_behind=True)
            self.replies.note_gap()
        now_ms = self._write_path.read_time_ms()
        self.settle(run, self.replies.outcomes_of_failure(run, reply, now_ms))

    def flush(self) -> None:
        """Send the encoded replies, and process requests that waited for them."""
        if self._caller.is_behind_gap and not self._holds & Hold.BARRIER:
            self._end_gap_if_drained()
        self.write_out()
        if not self.replies.waiting:
            self._timer.last_active = self._loop_time()
        if not self._is_held:
            return
        if self._confirmed is not None:
            self._confirmed.on_replies()
        if self._holds & Hold.IN_FLIGHT and self.replies.weight < SESSION_WEIGHT_MAX:
            self._release(Hold.IN_FLIGHT)
        self._close_when_answered()
