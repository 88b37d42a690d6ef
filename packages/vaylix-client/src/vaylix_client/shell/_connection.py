"""The connection of the shell: made when it is needed, with the login that was used last."""

from __future__ import annotations

import time
from contextlib import closing
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, Final

from vaylix_client._base.forks import random_fraction
from vaylix_client._base.settings import Settings
from vaylix_client._connection.retry import election_pause_seconds
from vaylix_client._connection.route import NodeStatus, Route, concerns_one_node
from vaylix_client._connection.session import Cause
from vaylix_client.blocking import Client
from vaylix_client.blocking._dial import dial, dial_for_health
from vaylix_client.blocking._link import RawCommand
from vaylix_client.contexts import reads_only
from vaylix_client.errors import ClientError, ConnectError, InvalidCallError, server_error
from vaylix_client.hints import DEFAULT_LOGIN_HINT, login_hint
from vaylix_protocol import Auth, CountReply, DbSize, ErrorCode, ErrorReply, Health, Ok

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client.blocking._link import SocketLink
    from vaylix_client.shell._flags import ShellSettings
    from vaylix_client.shell._screen import Screen
    from vaylix_protocol import Command, Reply


# A follower that forwards refuses no write, so only HEALTH shows that another node leads by now.
_LEADER_CHECK_SECONDS: Final = 1.0
# How the commands begin that are about the node that gets them.
_ABOUT_ONE_NODE: Final = ("maintenance", "pause", "promote", "resume")


def underlying_error(error: ClientError) -> ClientError:
    """Return what is known of the command that a lost connection interrupted, or `error` itself."""
    cause = error.__cause__
    return cause if isinstance(error, ConnectError) and isinstance(cause, ClientError) else error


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
        self._link: SocketLink | None = None
        self._node = settings.connections[0]
        self._route = Route(self._node)
        self._route.nodes = list(settings.connections)
        # The monotonic time from which `follow_leader` asks again.
        self._next_check = 0.0
        self._login: Auth | None = None
        self._is_default_password = not settings.has_password
        self.address = ""
        """Where the connection leads, or led."""

    @property
    def is_made(self) -> bool:
        """Whether there is a connection, or was."""
        return self._link is not None

    def is_lost(self) -> bool:
        """Whether the connection has ended. Polls the socket."""
        assert self._link is not None, "never connected"
        self._link.poll()
        return not self._link.is_usable

    def open(self) -> None:
        """Connect to the first server that accepts. Raise the error of the last one."""
        is_first = self._link is None
        for number, settings in enumerate(self._settings.connections, start=1):
            tls = "false" if settings.tls is None else "true"
            self._screen.log("client.startup", f"connecting to {settings.address} ssl={tls}")
            try:
                self._link = dial(settings, login=None)
            except ConnectError as error:
                if number == len(self._settings.connections):
                    raise
                self._screen.log("client.startup", str(error))
            else:
                self._screen.log("client.startup", "connection established")
                self._node, self.address = settings, settings.address
                self._next_check = 0.0
                if is_first and settings.authenticate:
                    self._login = Auth(settings.user, settings.password)
                return

    def log_in(self) -> Reply | None:
        """Send the login, if there shall be one, and return its reply."""
        if self._login is None:
            return None
        if self._ask is not None and self._settings.names_user:
            self._ask_for_password(self._ask)
        reply = self.exchange(self._login)
        is_wrong = isinstance(reply, ErrorReply) and reply.code == ErrorCode.AUTH_FAILED.code
        if is_wrong and self._ask is not None:
            # The default password was only a guess.
            self._screen.hint(DEFAULT_LOGIN_HINT)
            self._ask_for_password(self._ask)
            reply = self.exchange(self._login)
        if isinstance(reply, ErrorReply):
            # The next connection must not repeat it: failures lock the user out.
            self._login = None
        return reply

    def hint_for(self, refusal: ErrorReply) -> str:
        """Return what to add to a refusal that `log_in` returned; empty if nothing."""
        hint = login_hint(refusal.code, is_default=self._is_default_password)
        return hint and f"{hint}; use --password-file or VAYLIX_PASSWORD"

    def exchange(self, command: Command) -> Reply:
        """Send a command and return the reply.

        Raise `InvalidCallError` for one that cannot be sent, and `ConnectError` for a connection
        that was lost, from the error that tells what is known of the command.
        """
        assert self._link is not None, "not connected"
        is_reading = reads_only(command)
        try:
            (outcome,) = self._link.exchange_all([RawCommand(command, is_reading)], None)
        except KeyboardInterrupt:
            # How far the request had come is not known. The link has ended the connection, unless
            # it was done with the exchange.
            cause = Cause.io_error("interrupted")
            self._link.abort(cause)
            raise cause.not_connected() from cause.outcome_unknown(reads_only=is_reading)
        if isinstance(outcome, InvalidCallError):
            raise outcome
        if isinstance(outcome, ClientError):
            assert self._link.lost is not None, "interrupted, and still connected"
            raise self._link.lost.not_connected() from outcome
        if isinstance(command, Auth) and isinstance(outcome, Ok):
            self._is_default_password &= command == self._login
            self._login = command
            self._ask = None
        return outcome

    def follow_leader(self, command: Command) -> None:
        """Before a command, move to the leader if there are several servers. Not in a transaction.

        A node that knows no leader is kept, so that a cluster without one can be examined. After a
        command about one node the session stays there, so that its counterpart finds that node.
        """
        syntax = command.spec.syntax
        if syntax is not None and syntax.name.startswith(_ABOUT_ONE_NODE):
            self._next_check = inf
        is_due = not self._route.is_single and time.monotonic() >= self._next_check
        if not is_due or isinstance(command, Auth):
            return
        status = NodeStatus.of(self.exchange(Health()))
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
            len(nodes) > 1
            and isinstance(reply, ErrorReply)
            and reply.code == ErrorCode.NOT_LEADER.code
            and time.monotonic() < started + nodes[0].connect_timeout_seconds
        ):
            self._route.note_refusal(server_error(reply))
            if not self._move_to_leader():
                time.sleep(election_pause_seconds(time.monotonic() - started, random_fraction()))
            reply = self.exchange(command)
        return reply

    def client(self) -> Client:
        """Return a client with the present login, which follows the leader among the servers."""
        node, login = self._node, self._login
        others = [each for each in self._settings.connections if each.address != node.address]
        return Client(
            replace(
                node,
                other_hosts=tuple((each.host, each.port) for each in others),
                authenticate=login is not None,
                user=node.user if login is None else login.username,
                password=node.password if login is None else login.password,
                call_timeout_seconds=Settings.call_timeout_seconds,
            )
        )

    def log_in_client(self) -> Client:
        """Connect and log in, and return `client()` in place of this connection."""
        with closing(self):
            self.open()
            reply = self.log_in()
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
        login = None if self._login is None else (self._login.username, self._login.password)
        route = self._route
        seconds = route.connect_seconds / len(route.nodes)
        for node in route.candidates(self.address):
            if node.address == self.address:
                continue
            limited = replace(node, connect_timeout_seconds=seconds)
            try:
                link, health = dial_for_health(limited, login)
            except ClientError as error:
                if not concerns_one_node(error):
                    raise
                continue
            if route.accepts(node, NodeStatus.of(health)):
                self.close()
                self._link, self._node, self.address = link, node, node.address
                self._screen.log("client.session", f"connected to the leader, {node.address}")
                return True
            link.abort(Cause.io_error("the node does not lead"))
        return False

    def close(self) -> None:
        """Close the connection."""
        if self._link is not None:
            self._link.abort(Cause.io_error("session ended"))

    def _ask_for_password(self, ask: Callable[[str], str]) -> None:
        assert self._login is not None
        self._ask, self._is_default_password = None, False
        self._login = Auth(self._login.username, ask(self._login.username))
        if self.is_lost():
            # A server closes a connection without a login after some seconds.
            self.open()
