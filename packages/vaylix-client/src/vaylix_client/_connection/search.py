"""The attempts to get one connection: to which node, for how long, after which pause. Pure.

No attempt gets all of the time, so a node that hangs cannot keep a client from the others.

- With several hosts, each node gets its share in turn, round after round, until one leads.
  A standalone server is passed over. If no member of a cluster answers, two rounds end the search.
- One host may be a load balancer. It is dialed again if no hello comes in time, and each attempt
  waits twice as long as the one before, so a slow server is reached, too. After the hello the login
  may take the rest of the time: repeating it would add to the load that makes it slow.
- A balancer may also turn a connection away, since its node is dead. So a few more dials follow at
  once, which hardly delays the error for a server that is down.
- A node that refuses the login may say that its users can be outdated. Then each other host is
  asked, or the only one a few more times. Its refusal stands unless another node decides.
- Once a cluster has stated its election timeouts, they limit the wait for each hello, too.

With several hosts, a search that fails reports the node that tells most, whatever their order.
"""

from __future__ import annotations

from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, Final, NoReturn

import msgspec

from vaylix_client._base.settings import Settings
from vaylix_client._connection.retry import election_pause_seconds
from vaylix_client._connection.route import concerns_one_node
from vaylix_client._connection.standalone import standalone_error
from vaylix_client._connection.steps import Pause
from vaylix_client._connection.wire import dial_error, is_dial_timeout, is_turned_away
from vaylix_client.errors import AuthenticationError
from vaylix_protocol import ErrorCode, refusals

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from vaylix_client._base.logins import Login
    from vaylix_client._connection.route import Route
    from vaylix_client.errors import ClientError


_SHARE_SECONDS_MIN: Final = 0.5
# Leaves more than half of the time to the third attempt.
_FIRST_HELLO_SHARE: Final = 1 / 8
# With one dead node in three and a random choice, one search in 60 000 fails.
TURNED_AWAY_MAX: Final = 10
# No dial follows once those that were turned away have taken this long, unless it is a cluster.
_TURNED_AWAY_SECONDS: Final = 0.5
# A node may take half a second for each of these refusals.
DOUBTS_MAX: Final = 6
# The hosts may be one server, which has come back in the middle of the first such round.
_STANDALONE_ROUNDS_MAX: Final = 2


class Attempt(msgspec.Struct, frozen=True):
    """One dial of `node`; `limited` are its settings with the connect timeout of this attempt.

    The hello must come within `hello_seconds`. `number` counts the earlier attempts at this node:
    each begins at another address of its name.
    """

    node: Settings
    limited: Settings
    hello_seconds: float
    number: int


class Search:
    """Gives a driver its steps, until it has a connection. Times are those of the clock `now`.

    `node_seconds` says how long the caller can wait for one attempt. The search ends after the
    connect timeout, or at `deadline` if that is earlier. It also ends after `refusals_max`
    failures other than timeouts.
    """

    def __init__(
        self,
        route: Route,
        login: Login,
        node_seconds: Callable[[], float],
        deadline: float,
        *,
        now: Callable[[], float],
        random: Callable[[], float],
        refusals_max: float = inf,
    ) -> None:
        self._refusals_left = refusals_max
        self._route = route
        self._login = login
        self._node_seconds = node_seconds
        self._now = now
        self._random = random
        self._seconds = max(0.001, min(route.connect_seconds, deadline - now()))
        self._deadline = now() + self._seconds
        self._is_time_enough = True
        self._is_refused_for_load = False
        self._attempt_at = self._turned_away_seconds = 0.0
        self._timeout_count = self._turned_away_count = 0
        # The node of the attempt that is under way, and why the latest one at each has failed.
        self._address = ""
        self._failures: dict[str, ClientError] = {}
        # The first refusal by a node whose users may be outdated, and the number of all.
        self._doubt: ClientError | None = None
        self._doubt_count = 0
        # Whether a node that does not lead has accepted the login.
        self._is_login_accepted = False
        self._failure: ClientError | None = None

    @property
    def failure(self) -> ClientError:
        """What the caller raises when no step is left."""
        if self._failure is None and self._route.is_single:
            whole = replace(self._route.only, connect_timeout_seconds=self._seconds)
            return dial_error(TimeoutError(), whole)
        return self._failure or self._route.no_leader()

    def steps(self, left_address: str | None, *, is_background: bool) -> Iterator[Attempt | Pause]:
        """Yield the steps. Raise `AuthenticationError` for a login that must not be repeated."""
        is_single, logins = self._route.is_single, self._route.logins
        for step in self._at_one_host() if is_single else self._in_cluster(left_address):
            # At each step, since another connection may have been refused meanwhile.
            logins.check(self._login, self._now(), is_background=is_background)
            if is_background and isinstance(step, Pause) and self._is_refused_for_load:
                # The task may have another connection to fall back on.
                return
            self._attempt_at = self._now()
            if isinstance(step, Attempt) and (
                logins.is_refused(self._login) or step.node.address in logins.in_doubt
            ):
                limited = replace(step.limited, repeats_login=True)
                yield Attempt(step.node, limited, step.hello_seconds, step.number)
            else:
                yield step
        if self._standing_doubt is not None:
            self._give_up(self._standing_doubt)

    def attempts_at_any_node(self) -> Iterator[Attempt]:
        """Yield the attempts for a connection to any node, in the order of the URL.

        A node that sends no hello in its share of the time gets a second, longer attempt.
        """
        if self._route.is_single:
            yield from self._at_one_host()
            return
        nodes = self._route.nodes
        share = min(self._seconds * _FIRST_HELLO_SHARE, self._seconds / len(nodes))
        silent = []
        for node in nodes:
            timeout_count = self._timeout_count
            yield self._attempt(node, share, 0)
            if self._timeout_count > timeout_count:
                silent.append(node)
        for position, node in enumerate(silent):
            if (left := self._deadline - self._now()) > 0:
                yield self._attempt(node, left / (len(silent) - position), 1)

    def on_failure(self, error: ClientError) -> None:
        """Record why an attempt has failed. Raise the error if no other attempt can help."""
        self._timeout_count += is_dial_timeout(error)
        self._refusals_left -= not is_dial_timeout(error)
        if self._refusals_left <= 0:
            self._give_up(error)
        if refusals.is_login_in_doubt(error.message):
            self._doubt, self._doubt_count = self._doubt or error, self._doubt_count + 1
            self._route.logins.in_doubt.add(self._address or self._route.only.address)
            if self._route.is_single and not self._logs_in_again():
                self._give_up(error)
        elif self._route.is_single:
            if not (is_dial_timeout(error) or self._dials_again_after(error)):
                self._give_up(error)
        elif not concerns_one_node(error):
            self._give_up(error)
        elif error.code == ErrorCode.CONNECTION_SLOTS_CLOSED.code:
            self._failure, self._is_refused_for_load = error, True
        elif self._is_time_enough:
            self._note(error)
        self._address = ""

    def on_success(self) -> None:
        """Record that the latest attempt has given the connection."""
        self._route.logins.on_success(self._login)
        self._route.leaderless_since = None
        self._route.findings.dial_seconds = self._now() - self._attempt_at

    @property
    def _standing_doubt(self) -> ClientError | None:
        return None if self._is_login_accepted else self._doubt

    def _give_up(self, error: ClientError) -> NoReturn:
        if concerns_one_node(error):
            error = self._standing_doubt or error
        if isinstance(error, AuthenticationError):
            self._route.logins.on_refusal(self._login, error, self._now())
        raise error

    def _note(self, error: ClientError) -> None:
        """Record how the node of this attempt has failed, and choose the error of the search."""
        self._failures.pop(self._address, None)
        self._failures[self._address] = error
        if not self._is_refused_for_load:
            self._failure = _most_telling([*self._failures.values()])

    def _logs_in_again(self) -> bool:
        """Whether to repeat a doubtful login. The server counts such repeats once."""
        return self._doubt_count < DOUBTS_MAX and self._route.only.socket_path is None

    def _dials_again_after(self, error: ClientError) -> bool:
        if not is_turned_away(error) or self._route.only.socket_path is not None:
            return False
        self._failure = error
        self._turned_away_count += 1
        self._turned_away_seconds += self._now() - self._attempt_at
        is_cluster = self._route.findings.timeouts is not None
        is_in_time = is_cluster or self._turned_away_seconds < _TURNED_AWAY_SECONDS
        return is_in_time and self._turned_away_count < TURNED_AWAY_MAX

    def _attempt(self, node: Settings, share: float, number: int) -> Attempt:
        self._address = node.address
        return Attempt(node, node, _limit(share, self._seconds), number)

    def _hello_seconds(self, seconds_max: float) -> float:
        return min(seconds_max, self._route.findings.hello_seconds(self._timeout_count))

    def _at_one_host(self) -> Iterator[Attempt]:
        node, number = self._route.only, 0
        # A local socket leads to one server.
        share = self._seconds * (_FIRST_HELLO_SHARE if node.socket_path is None else 1)
        while (left := self._deadline - self._now()) > 0:
            seconds = _limit(self._node_seconds(), left)
            hello_seconds = self._hello_seconds(_limit(share, seconds))
            if 3 * hello_seconds > left:
                # The next attempt would get less than twice as much.
                hello_seconds = seconds
            limited = replace(node, connect_timeout_seconds=seconds)
            timeout_count, self._attempt_at = self._timeout_count, self._now()
            yield Attempt(node, limited, hello_seconds, number)
            number += 1
            if self._timeout_count > timeout_count:
                if hello_seconds >= left:
                    # Not left to the clock: a timer can fire a millisecond early.
                    return
                share = 2 * _limit(share, seconds)

    def _in_cluster(self, left_address: str | None) -> Iterator[Attempt | Pause]:
        route, number, standalone_rounds = self._route, 0, 0
        successor = left_address and route.findings.of(left_address).successor
        while self._now() < self._deadline:
            has_member = has_standalone = False
            for node in route.candidates(left_address):
                if (left := self._deadline - self._now()) <= 0:
                    return
                # Otherwise a failure says only that the time was over.
                self._is_time_enough = left >= min(_SHARE_SECONDS_MIN, self._seconds / 2)
                seconds = _limit(min(self._seconds / len(route.nodes), self._node_seconds()), left)
                limited = replace(node, connect_timeout_seconds=seconds, reads_at_leader=True)
                # It was just found alive, and is slow since all clients come at once.
                is_busy = number == 0 and node.address == successor
                hello_seconds = seconds if is_busy else self._hello_seconds(seconds)
                self._address = node.address
                yield Attempt(node, limited, hello_seconds, number)
                # Without a failure, the search goes on only if the route has not kept the node.
                if self._address in route.run_ids:
                    self._note(standalone_error(node.address))
                    has_standalone = True
                elif self._address:
                    self._note(route.no_leader())
                    has_member = self._is_login_accepted = True
            standalone_rounds += has_standalone and not has_member
            if self._standing_doubt is not None or standalone_rounds == _STANDALONE_ROUNDS_MAX:
                return
            now, number = self._now(), number + 1
            # Kept in the route, so that the next search does not begin with short pauses again.
            since = route.leaderless_since = route.leaderless_since or now
            pause = election_pause_seconds(now - since, self._random())
            yield Pause(max(0.0, min(pause, self._node_seconds() / 2, self._deadline - now)))


def _most_telling(failures: list[ClientError]) -> ClientError:
    """Return the failure that says most, and of equals the latest.

    A node that runs and refuses this client says more than one that does not lead, and both more
    than one that is silent or down.
    """

    def rank(error: ClientError) -> int:
        if error.code == ErrorCode.CLIENT_IO_FAILED.code:
            return 0
        if is_dial_timeout(error) or (is_turned_away(error) and not error.hint):
            return 1
        return 2 if error.code == ErrorCode.NOT_LEADER.code else 3

    chosen, least = max(reversed(failures), key=rank), min(failures, key=rank)
    # Another node may come back.
    chosen.retryable = any(each.retryable for each in failures)
    if chosen.code == ErrorCode.NOT_LEADER.code and rank(least) < rank(chosen):
        # That node may be the leader.
        chosen.hint = str(least)
    return chosen


def _limit(share: float, seconds_max: float) -> float:
    return max(0.001, min(seconds_max, max(_SHARE_SECONDS_MIN, share)))
