"""The connection of the shell: made when it is needed, with the login that was used last."""

from __future__ import annotations

import time
from collections import deque
from contextlib import closing
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, Final, cast

from vaylix_client import blocking
from vaylix_client._base.forks import random_fraction
from vaylix_client._base.logins import Credentials, Login, auth_of, is_logged_in
from vaylix_client._base.secret_files import TokenFile
from vaylix_client._base.settings import Settings
from vaylix_client._connection.failover import FAILURES, LEFT, Failover, is_redirected
from vaylix_client._connection.retry import election_pause_seconds
from vaylix_client._connection.route import NodeStatus, Route, concerns_one_node
from vaylix_client._connection.search import Search
from vaylix_client._connection.session import Cause
from vaylix_client._connection.standalone import AT_ANY_SERVER
from vaylix_client._connection.wire import is_dial_timeout, token_hint
from vaylix_client.blocking._dial import dial, dial_leader, health_of, renewed, watch_node
from vaylix_client.blocking._failover import fail_over
from vaylix_client.blocking._link import RawCommand
from vaylix_client.errors import (
    ClientError,
    ConnectError,
    InvalidCallError,
    NotLeaderError,
    ServerError,
    server_error,
)
from vaylix_client.hints import DEFAULT_LOGIN_HINT, login_hint
from vaylix_protocol import (
    AlterUserPassword,
    Auth,
    CountReply,
    DbSize,
    Discard,
    Entries,
    ErrorCode,
    ErrorReply,
    Exec,
    Health,
    Multi,
    NotFound,
    Ok,
    Queued,
    ReloadSettings,
    WhoAmI,
    refusals,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from vaylix_client._call import Outcome
    from vaylix_client.blocking._link import SocketLink
    from vaylix_client.shell._flags import ShellSettings
    from vaylix_client.shell._screen import Screen
    from vaylix_protocol import Command, Reply


# A follower that forwards refuses no write, so only HEALTH shows that another node leads by now.
_LEADER_CHECK_SECONDS: Final = 1.0
# How the commands begin that are about the node that gets them.
_ABOUT_ONE_NODE: Final = ("maintenance", "pause", "promote", "resume")
# Long enough to refill a burst of the default size, which reading ahead has used up.
_RATE_LIMIT_PAUSE_SECONDS: Final = 2.0
_INTERRUPTED: Final = Cause.io_error("interrupted")
_NO_RESULTS: Final = (*FAILURES, NotFound)
_NOT_REOPENED: Final = Cause.io_error("the transaction could not be opened at another node")


def underlying_error(error: ClientError) -> ClientError:
    """Return what is known of the command that a lost connection interrupted, or `error` itself."""
    cause = error.__cause__
    return cause if isinstance(error, ConnectError) and isinstance(cause, ClientError) else error


class LocalLoginError(Exception):
    """A login on a Unix socket was refused. The connection would have the socket's own rights."""

    def __init__(self, refusal: ErrorReply) -> None:
        super().__init__(refusal)
        self.refusal = refusal


class ShellConnection:
    """At most one connection to one of the servers of the settings.

    `ask` gets the password of a user from the person at the terminal, if there is one.
    """

    def __init__(
        self, settings: ShellSettings, screen: Screen, ask: Callable[[str], str] | None
    ) -> None:
        self._settings = settings
        self._screen = screen
        self._ask = None if settings.has_password else ask
        # Set by `open`, which precedes all use but `close`.
        self._link: SocketLink
        self.is_made = False
        """Whether there is a connection, or was."""
        self._node = settings.connections[0]
        self._route = Route(self._node)
        self._route.nodes = list(settings.connections)
        # The monotonic time from which `follow_leader` asks again.
        self._next_check = 0.0
        # Of dials at other nodes; later ones wait longer.
        self._timeouts = 0
        # After a command about one node, no failover may hide a change of the node.
        self._is_pinned = False
        # Whether the connection has ended without a failed command: in a failover, or a check.
        self._is_left = False
        self._login: Login = None
        self._has_logged_in = False
        # The commands of the open transaction, which a failover queues again.
        self._queued: list[Command] | None = None
        # The outcomes of `read_ahead` whose lines are still to come.
        self._ahead: deque[tuple[SocketLink, Command, Outcome]] = deque()
        self._has_read_ahead = self._is_rate_limited = False
        self._is_default_password = not settings.has_password
        self.address = ""
        """Where the connection leads, or led."""

    @property
    def user(self) -> str | None:
        """The user whose login the server has accepted last."""
        return self._login[0] if self._has_logged_in and self._login else None

    def is_lost(self) -> bool:
        """Whether the connection has ended. Polls the socket."""
        self._link.poll()
        return not self._link.is_usable

    def allow_reconnect(self) -> None:
        """After a check, let the next command replace a connection that was lost meanwhile.

        The server may have closed it as idle. A transaction, or the stay at one of several nodes,
        cannot move to a new connection.
        """
        is_bound = self._queued is not None or (self._is_pinned and not self._route.is_single)
        self._is_left |= not is_bound and self.is_lost()

    def open(self) -> None:
        """Connect to the first server that accepts. Raise the error that tells most."""
        is_first, self._is_left = not self.is_made, False
        self._link, self._node = self._dial_any()
        self.is_made = True
        self._screen.log("client.startup", "connection established")
        self.address = self._node.address
        self._next_check, self._queued, self._is_pinned = 0.0, None, False
        if is_first:
            self._login = self._node.login

    def _dial_any(self) -> tuple[SocketLink, Settings]:
        search = Search(
            self._route, None, lambda: inf, inf, now=time.monotonic, random=random_fraction
        )
        for attempt in search.attempts_at_any_node():
            node = attempt.node
            tls = "false" if node.tls is None else "true"
            if attempt.number == 0:
                self._screen.log("client.startup", f"connecting to {node.address} ssl={tls}")
            try:
                link = dial(attempt.limited, None, attempt.hello_seconds, attempt.number)
            except ConnectError as error:
                search.on_failure(error)
                if not self._route.is_single:
                    self._screen.log("client.startup", str(error))
            else:
                search.on_success()
                return link, node
        raise search.failure

    def log_in(self) -> Reply | None:
        """Send the login, if there shall be one now, and return its reply.

        Raise `LocalLoginError`, as does each method that may connect again.
        """
        reply = self._log_in()
        if isinstance(reply, ErrorReply) and self._node.socket_path is not None:
            raise LocalLoginError(reply)
        return reply

    def _log_in(self) -> Reply | None:
        if self._login is None:
            return None
        reply = self._send_login()
        is_wrong = isinstance(reply, ErrorReply) and reply.code == ErrorCode.AUTH_FAILED.code
        if is_wrong and self._ask is not None:
            # The default password was only a guess.
            self._screen.hint(DEFAULT_LOGIN_HINT)
            self._ask_for_password(self._ask)
            reply = self._send_login()
        if isinstance(reply, ErrorReply):
            # The next connection must not repeat a password: failures lock the user out.
            if not isinstance(self._login[1], TokenFile):
                self._login = None
        elif self._link.recovers:
            # Now, since the node may hang before the first command.
            self._status_of_node()
        return reply

    def _send_login(self) -> Reply:
        assert self._login is not None
        asks = self._link.tries_certificate(self._login)
        if asks and is_logged_in(self._login, self.exchange(WhoAmI())):
            return Ok()
        if self._ask is not None and self._settings.names_user:
            self._ask_for_password(self._ask)
        auth = auth_of(self._login)
        reply = self._exchange(auth)
        if isinstance(reply, ErrorReply) and concerns_one_node(server_error(reply)):
            reply = self._log_in_elsewhere(reply)
        if isinstance(reply, Ok):
            self._note_login(self._login, auth)
        return reply

    def _log_in_elsewhere(self, doubt: ErrorReply) -> Reply:
        """Move to a node that accepts the login, or return the refusal that stands."""
        left = self._link
        if refusals.is_login_in_doubt(doubt.message):
            self._route.logins.in_doubt.add(self.address)
        try:
            self._reconnect()
        except ClientError as error:
            is_decided = isinstance(error, ServerError) and not concerns_one_node(error)
            return ErrorReply(error.code, error.name, error.message) if is_decided else doubt
        left.abort(LEFT)
        return Ok()

    def _note_login(self, login: Credentials, accepted: Auth) -> None:
        self._is_default_password &= login == self._login
        self._login, self._ask, self._has_logged_in = login, None, True
        self._link.note_login(login)
        self._link.keep_logged_in(login, accepted)

    def hint_for(self, refusal: ErrorReply) -> str:
        """Return what to add to a refusal that `log_in` returned; empty if nothing."""
        if hint := login_hint(refusal.code, is_default=self._is_default_password):
            return f"{hint}; use --password-file or VAYLIX_PASSWORD"
        return token_hint(refusal.code, self._login and self._login[1])

    def exchange(self, command: Command) -> Reply:
        """Send a command and return the reply.

        Raise `InvalidCallError` for one that cannot be sent, and `ConnectError` for a connection
        that was lost, from the error that tells what is known of the command.
        """
        reply = self._exchange(command)
        if isinstance(command, Auth | AlterUserPassword) and isinstance(reply, Ok):
            login = (command.username, command.password)
            if isinstance(command, Auth) or command.username == self.user:
                # Further connections need this login, or the new password.
                self._note_login(login, Auth(*login))
        return reply

    def read_ahead(self, reads: Iterable[Command]) -> list[Reply]:
        """Send the reads of the next lines together, unless that was done; return their results.

        The results end before the first failure or missing key, which `exchange` then returns.
        """
        link, ahead = self._link, self._ahead
        may_send = link.is_usable and not (ahead or self._is_rate_limited)
        if may_send and (calls := [RawCommand(each, reads_only=True) for each in reads]):
            outcomes = zip(calls, link.exchange_all(calls, None), strict=True)
            ahead.extend((link, call.command, outcome) for call, outcome in outcomes)
            self._has_read_ahead = True
        results: list[Reply] = []
        while ahead and ahead[0][0] is link and not isinstance(ahead[0][2], _NO_RESULTS):
            results.append(cast("Reply", ahead.popleft()[2]))
        return results

    def _outcome_of(self, call: RawCommand) -> Outcome:
        if self._ahead and self._ahead[0][:2] == (self._link, call.command):
            outcome = self._ahead.popleft()[2]
        else:
            # No line may show an older state than the line before it.
            self._ahead.clear()
            (outcome,) = self._link.exchange_all([call], None)
        if isinstance(outcome, ServerError) and self._link.is_usable:
            # The server has refused the HEALTH that precedes an extension; the session goes on.
            outcome = ErrorReply(outcome.code, outcome.name, outcome.message)
        is_limited = isinstance(outcome, ErrorReply) and outcome.code == ErrorCode.RATE_LIMITED.code
        has_sent_more = self._has_read_ahead or isinstance(call.command, ReloadSettings)
        if is_limited and has_sent_more and not self._is_rate_limited:
            # The lines themselves may stay within the limit, without the shell's own requests.
            self._is_rate_limited = True
            self._ahead.clear()
            time.sleep(_RATE_LIMIT_PAUSE_SECONDS)
            return self._outcome_of(call)
        return outcome

    def _exchange(self, command: Command) -> Reply:
        if self._is_left and not self._link.is_usable:
            self.open()
            self.log_in()
        if not isinstance(command, AT_ANY_SERVER):
            self._leave_standalone_server()
        is_reading = command.reads_only
        try:
            outcome = self._outcome_of(RawCommand(command, is_reading))
            if isinstance(outcome, FAILURES):
                outcome = self._fail_over(self._link, command, outcome)
        except KeyboardInterrupt:
            # How far the request had come is not known. The link has ended the connection, unless
            # it was done with the exchange.
            cause = _INTERRUPTED
            self._link.abort(cause)
            raise cause.not_connected() from cause.outcome_unknown(reads_only=is_reading)
        if isinstance(outcome, InvalidCallError):
            raise outcome
        self._follow_transaction(command, outcome)
        if isinstance(outcome, ClientError):
            # A new connection lacks the open transaction, so no further command may use it.
            cause = Cause.of(outcome)
            self._link.abort(cause)
            if not isinstance(outcome, ServerError):
                raise cause.not_connected() from outcome
            outcome = ErrorReply(cause.code, cause.name, cause.message)
        if isinstance(outcome, ErrorReply) and self._must_leave(command, outcome):
            self._link.abort(LEFT)
        self._is_left = (
            isinstance(outcome, ErrorReply) and self._link.recovers and not self._link.is_usable
        )
        return outcome

    def _leave_standalone_server(self) -> None:
        """With several hosts, replace a server that lacks their keys, or raise its refusal."""
        if self._link.is_checked or self._route.is_single or self._queued is not None:
            return
        if self._status_of_node().is_alone and not self._link.is_checked:
            self._link.abort(LEFT)
            self._reconnect()

    def _must_leave(self, command: Command, refusal: ErrorReply) -> bool:
        """Return whether the next command dials again, which would lose a transaction or a pin."""
        if self._is_pinned or self._queued is not None or isinstance(command, Auth):
            return False
        error = server_error(refusal)
        is_cut_off = isinstance(error, NotLeaderError) and self._route.is_cut_off(error)
        return is_cut_off and self._link.recovers

    def _follow_transaction(self, command: Command, reply: Outcome) -> None:
        if isinstance(command, Multi) and isinstance(reply, Ok):
            self._queued = []
        elif isinstance(command, Exec | Discard) or isinstance(reply, ClientError):
            self._queued = None
        elif isinstance(reply, Queued) and self._queued is not None:
            self._queued.append(command)

    def _fail_over(self, link: SocketLink, command: Command, outcome: Outcome) -> Outcome:
        """Return the outcome of a command after a failover, if one can improve it."""
        queued = self._queued
        if self._is_pinned or (queued is None and is_redirected(outcome, self._route)):
            return outcome

        def send(new: SocketLink, _first: int) -> list[Outcome]:
            # One at a time: no command may run outside of its transaction.
            for each in () if queued is None else (Multi(), *queued):
                (reply,) = new.exchange_all([RawCommand(each)], None)
                if not isinstance(reply, Ok if isinstance(each, Multi) else Queued):
                    new.abort(_NOT_REOPENED)
                    break
            return new.exchange_all([RawCommand(command, command.reads_only)], None)

        failover = Failover(
            [command],
            [outcome],
            self._route,
            now=time.monotonic(),
            deadline=inf,
            queued=queued or (),
        )
        return fail_over(failover, link, self._reconnect, send)[0]

    def _reconnect(self, deadline: float = inf) -> SocketLink:
        return self._adopt(dial_leader(self._route, self._login, self.address, deadline=deadline))

    def _adopt(self, link: SocketLink) -> SocketLink:
        if link is not self._link:
            known = (each for each in self._route.nodes if each.address == link.address)
            self._link, self._node, self.address = link, next(known, self._node), link.address
            self._screen.log("client.session", f"connected again, to {link.address}")
        return link

    def follow_leader(self, command: Command) -> None:
        """Before a command, move to the leader if there are several servers. Not in a transaction.

        A node that knows no leader is kept, so that a cluster without one can be examined. After a
        command about one node the session stays there, so that its counterpart finds that node.
        """
        syntax = command.spec.syntax
        if syntax is not None and syntax.name.startswith(_ABOUT_ONE_NODE):
            self._next_check, self._is_pinned = inf, True
        # If the certificate has expired, the command is not sent here, and so it can fail over.
        if not self._is_pinned and self._link.may_move() and not self.is_lost():
            self._adopt(renewed(self._link, self._route, self._login))
        if time.monotonic() < self._next_check or isinstance(command, Auth):
            return
        if self._route.is_single and (self._link.is_watched or not self._link.recovers):
            return
        try:
            status = self._status_of_node()
        except ConnectError:
            if not self._link.recovers or self._link.lost == _INTERRUPTED:
                raise
            self._reconnect()
            return
        if not status.accepts_writes and status.leader_address is not None:
            self._route.note_leader(status.leader_address)
            self._move_to_leader()
        self._next_check = time.monotonic() + _LEADER_CHECK_SECONDS

    def exchange_at_leader(self, command: Command) -> Reply:
        """Do as `exchange`; a write that a follower refuses goes to the leader of the cluster.

        It has certainly not happened then. An election is waited for as long as a connection.
        """
        nodes = self._settings.connections
        started = time.monotonic()
        reply = self.exchange(command)
        while (
            isinstance(reply, ErrorReply)
            and reply.code == ErrorCode.NOT_LEADER.code
            and self._route.may_find_leader(reply)
            and time.monotonic() < started + nodes[0].connect_timeout_seconds
        ):
            self._route.note_refusal(server_error(reply))
            if self._route.is_single or not self._move_to_leader():
                time.sleep(election_pause_seconds(time.monotonic() - started, random_fraction()))
            reply = self.exchange(command)
        return reply

    def client(self) -> blocking.Client:
        """Return a client with the present login, which follows the leader among the servers."""
        return blocking.Client(self.client_settings())

    def client_settings(self) -> Settings:
        """Return the present server and login, with the other servers behind it."""
        node, login = self._node, self._login
        others = [each for each in self._settings.connections if each.address != node.address]
        return replace(
            node,
            other_hosts=tuple((each.host, each.port) for each in others),
            authenticate=login is not None,
            user=node.user if login is None else login[0],
            password=node.password if login is None else login[1],
            call_timeout_seconds=Settings.call_timeout_seconds,
        )

    def log_in_client(self) -> blocking.Client:
        """Connect and log in, and return `client()` in place of this connection."""
        with closing(self):
            self.open()
            reply = self._log_in()
            if isinstance(reply, ErrorReply):
                error = server_error(reply)
                error.hint = self.hint_for(reply)
                raise error
        return self.client()

    def count_keys(self) -> int | None:
        """Return the number of keys, if the server tells it. Not for use in a transaction."""
        reply = self.exchange(DbSize())
        return reply.value if isinstance(reply, CountReply) else None

    def _move_to_leader(self) -> bool:
        """Ask each other node once, and keep the connection to one that leads, if there is one."""
        route = self._route
        seconds = route.connect_seconds / len(route.nodes)
        for node in route.candidates(self.address):
            if node.address == self.address:
                continue
            limited = replace(node, connect_timeout_seconds=seconds)
            deadline = time.monotonic() + seconds
            try:
                link = dial(limited, self._login, route.findings.hello_seconds(self._timeouts))
                health = health_of(link, limited, deadline)
            except ClientError as error:
                if not concerns_one_node(error):
                    raise
                self._timeouts += is_dial_timeout(error)
                continue
            if route.accepts(node, NodeStatus.of(health)):
                self.close()
                link.is_checked = isinstance(health, Entries)
                self._link, self._node, self.address = link, node, node.address
                self._watch(link, NodeStatus.of(health))
                self._screen.log("client.session", f"connected to the leader, {node.address}")
                return True
            link.abort(Cause.io_error("the node does not lead"))
        return False

    def _status_of_node(self) -> NodeStatus:
        health = self.exchange(Health())
        status = NodeStatus.of(health)
        if isinstance(health, Entries):
            self._link.note_health(health)
            self._link.is_checked = self._route.has_keys_of_all(self.address, status)
        self._watch(self._link, status)
        return status

    def _watch(self, link: SocketLink, status: NodeStatus) -> None:
        """Let a leader that hangs be given up, where that loses no outcome."""
        if link.recovers:
            watch_node(link, self._route, self._node, status, self._login)

    def close(self) -> None:
        """Close the connection."""
        if self.is_made:
            self._link.abort(Cause.io_error("session ended"))

    def _ask_for_password(self, ask: Callable[[str], str]) -> None:
        assert self._login is not None
        self._ask, self._is_default_password = None, False
        self._login = (self._login[0], ask(self._login[0]))
        if self.is_lost():
            # A server closes a connection without a login after some seconds.
            self.open()
