"""Writers that record their writes, to check after a crash that nothing acknowledged is lost."""

from __future__ import annotations

import random
import threading
from typing import TYPE_CHECKING

import vaylix_protocol as vtp

if TYPE_CHECKING:
    from vaylix_server.testing import SocketClient


# What a server answers whose log has failed: in doubt, and never written.
_LOST = frozenset({"ENG-002", "SRV-005"})


class Witness(threading.Thread):
    """A thread that writes until its connection breaks, and tracks the values each key may have.

    A key must have its last acknowledged value, or that of a write that was still unanswered.

    The names of its keys contain `number`, so witnesses with different numbers share no key. `seed`
    determines its random writes.

    A test sets `client` to a client that has logged in, calls `start`, kills the server, and calls
    `join`. After restarting the server, the test calls `check`, and takes `successor()` for the
    next crash.
    """

    def __init__(self, number: int, seed: int) -> None:
        super().__init__()
        self.number = number
        self.random = random.Random(seed)
        self.client: SocketClient | None = None
        # For each key: the values it may have, by what was acknowledged and what was under way.
        self.possible: dict[bytes, set[bytes | None]] = {}
        self.acknowledged = 0
        self.failure: AssertionError | None = None

    def run(self) -> None:
        """Write until the connection breaks or times out, or the server cannot store writes."""
        assert self.client is not None
        step = 0
        try:
            while True:
                step += 1
                self._write(self.client, step)
        except (ConnectionError, TimeoutError):
            pass
        except AssertionError as error:
            self.failure = error
        finally:
            self.client.close()

    def _write(self, client: SocketClient, step: int) -> None:
        key = b"w%d:%d" % (self.number, self.random.randrange(20))
        counter = b"w%d:counter" % self.number
        value = b"%d:%d" % (step, self.random.randrange(1 << 30))
        kind = self.random.randrange(5)
        if kind == 0:
            self._ask(client, [vtp.Set(key, value)], {key: value}, [vtp.Ok()])
        elif kind == 1:
            count = self._next_count(counter)
            self._ask(client, [vtp.Incr(counter)], {counter: b"%d" % count}, [vtp.Integer(count)])
        elif kind == 2:
            pairs = ((key, value), (key + b"b", value))
            self._ask(client, [vtp.MSet(pairs)], dict(pairs), [vtp.Ok()])
        elif kind == 3:
            # A pipeline: some of it may be in one batch and some in the next when the kill comes.
            values = {b"w%d:p%d" % (self.number, n): b"%d" % step for n in range(60)}
            writes: list[vtp.Command] = [vtp.Set(k, v) for k, v in values.items()]
            self._ask(client, writes, values, [vtp.Ok()] * len(writes))
        else:
            count = self._next_count(counter)
            commands: list[vtp.Command] = [
                vtp.Multi(),
                vtp.Set(key, value),
                vtp.Incr(counter),
                vtp.Exec(),
            ]
            results = vtp.ExecResults((vtp.Ok(), vtp.Integer(count)))
            replies: list[vtp.Reply] = [vtp.Ok(), vtp.Queued(), vtp.Queued(), results]
            self._ask(client, commands, {key: value, counter: b"%d" % count}, replies)

    def _next_count(self, counter: bytes) -> int:
        (value,) = self.possible.get(counter, {None})
        return int(value or b"0") + 1

    def _ask(
        self,
        client: SocketClient,
        commands: list[vtp.Command],
        effects: dict[bytes, bytes],
        expected: list[vtp.Reply],
    ) -> None:
        """Write; until the answer is there, both the old and the new values are possible."""
        for key, value in effects.items():
            self.possible.setdefault(key, {None}).add(value)
        replies = client.ask_all(commands)
        if any(isinstance(reply, vtp.ErrorReply) and reply.code in _LOST for reply in replies):
            raise ConnectionError("the log of the server has failed")
        assert replies == expected
        self.acknowledged += 1
        for key, value in effects.items():
            self.possible[key] = {value}

    def successor(self) -> Witness:
        """Return a new, unstarted witness that takes over the possible values of the keys.

        If an assertion has failed in this thread, raise that error instead.
        """
        if self.failure is not None:
            raise self.failure
        successor = Witness(self.number, self.random.randrange(1 << 30))
        successor.possible = self.possible
        successor.acknowledged = self.acknowledged
        return successor

    def check(self, client: SocketClient) -> None:
        """Assert that each key has one of its possible values, and expect that one from now on."""
        for key, possible in self.possible.items():
            reply = client.ask(vtp.Get(key))
            value = reply.data if isinstance(reply, vtp.Value) else None
            assert value in possible, f"{key!r} is {value!r}, possible were {possible!r}"
            self.possible[key] = {value}
