"""MULTI, EXEC, DISCARD, WATCH and UNWATCH: their state for one connection.

A command that is refused while it is queued makes EXEC answer EXECABORT. One that fails within
EXEC has its error in the reply, and the others take effect.

A transaction of direct commands without WATCH is one request to the server. Any other is a job.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final, TypeAlias

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_resp._commands._table import find_command
from vaylix_resp._commands.sizes import explained, over_quota
from vaylix_resp._direct.hash_costs import is_too_slow
from vaylix_resp._direct.translation import direct_transaction
from vaylix_resp._jobs.job import Call, Fixed, Job, size_of
from vaylix_resp._jobs.pending import announce_writes, audited, refusal_of
from vaylix_resp._wire.values import OK, QUEUED, Error, error_of
from vaylix_server.wire_protocols import BoundedRead

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_resp._commands._direct import Direct
    from vaylix_resp._jobs.job import Step
    from vaylix_resp._jobs.service import Jobs
    from vaylix_resp._keyless._model import Connection
    from vaylix_resp._wire.values import Value

# Passes a reply to the function that it gets, at once or later.
Deferred: TypeAlias = "Callable[[Callable[[Value], None]], None]"

# Redis's arity of each command.
TRANSACTION_COMMANDS: Final = {b"MULTI": 1, b"EXEC": 1, b"DISCARD": 1, b"WATCH": -2, b"UNWATCH": 1}
# Not Final: tests lower these. An ATOMIC names no more keys.
KEYS_MAX = 65_535
QUEUED_BYTES_MAX = 15 * 1024 * 1024

# These act at once, also within MULTI.
_NEVER_QUEUED: Final = frozenset((b"QUIT", b"RESET"))
_ON_ALL_KEYS: Final = frozenset((b"KEYS", b"SCAN", b"DBSIZE", b"FLUSHDB", b"FLUSHALL"))


class Transaction:
    """The queue and the watched keys of a client that has logged in.

    `step_of` returns the step for a command that is neither on named keys nor one of these, such
    as PING or EVAL; it raises `Error` for one that cannot be queued.
    """

    def __init__(
        self, connection: Connection, service: Jobs, step_of: Callable[[list[bytes]], Step]
    ) -> None:
        self._client = connection.client
        self._settings = connection.settings
        self._status = connection.status
        self._service = service
        self._step_of = step_of
        # Whether MULTI has begun a transaction.
        self.is_open = False
        self._job = Job(is_exec=True)
        self._is_aborted = self._has_watch_failed = False
        # Of the job between EXEC and its reply.
        self._running_bytes = 0

    @property
    def queued_bytes(self) -> int:
        """About how much memory the queue and the watched keys take, until EXEC is answered."""
        job = self._job
        return job.memory_bytes if job.steps or job.watched else self._running_bytes

    @property
    def is_idle(self) -> bool:
        """Whether a MULTI would begin a transaction that depends on no WATCH."""
        return not (self.is_open or self._job.watched or self._has_watch_failed)

    def take_direct(self) -> Direct | None:
        """End the transaction as EXEC does, if the server will carry it out as one command.

        Otherwise nothing changes: `handle` words the refusals of EXEC.
        """
        job = self._job
        if self._is_aborted or self._has_watch_failed or job.watched:
            return None
        commands = [step.arguments for step in job.steps if isinstance(step, Call)]
        if len(commands) < len(job.steps):
            return None
        found = direct_transaction(commands)
        if found is None or is_too_slow(found[0], self._status):
            return None
        if self._client.refusal(found[0]) is not None:
            return None
        self.reset()
        return found

    @property
    def unconditional_job(self) -> Job | None:
        """The queued commands, if they name keys and EXEC would run them without a WATCH."""
        job = self._job
        is_plain = self.is_open and not (self._is_aborted or self._has_watch_failed or job.watched)
        return job if is_plain and job.keys else None

    def try_queue(self, step: Step) -> bool:
        """Queue a step, unless it is refused: nothing changes then, and `handle` words that."""
        if refusal_of(self._client, step) is not None or self._excess(step) is not None:
            return False
        self._job.add(step)
        return True

    def takes(self, name: bytes) -> bool:
        """Return whether a command, by its name in upper case, is one for `handle` now."""
        return name in TRANSACTION_COMMANDS or (self.is_open and name not in _NEVER_QUEUED)

    def handle(self, arguments: list[bytes]) -> Value | Deferred:
        """Return the reply, or a function that passes it on later.

        Call that function during a `Pause`: it must see the effects of all earlier requests.
        """
        name = arguments[0].upper()
        try:
            return self._handle(name, arguments)
        except Error as error:
            self._is_aborted = self.is_open
            if name in TRANSACTION_COMMANDS:
                self._client.record(name.decode(), audited(error))
            return error.with_traceback(None)

    def abort(self) -> None:
        """Let EXEC fail, since a command was refused before it came here."""
        self._is_aborted = self.is_open

    def reset(self) -> None:
        """Discard the transaction, and watch nothing."""
        self.is_open = self._is_aborted = self._has_watch_failed = False
        self._job = Job(is_exec=True)

    def _handle(self, name: bytes, arguments: list[bytes]) -> Value | Deferred:
        arity = TRANSACTION_COMMANDS.get(name)
        if arity is None:
            return self._queue(self._step(name, arguments))
        shown = name.decode().lower()
        if len(arguments) != arity and not 0 < -arity <= len(arguments):
            why = f"wrong number of arguments for '{shown}' command"
            if name == b"EXEC":
                self.reset()
                raise Error(f"EXECABORT Transaction discarded because of: {why}")
            raise Error(f"ERR {why}")
        if name in (b"EXEC", b"DISCARD") and not self.is_open:
            raise Error(f"ERR {name.decode()} without MULTI")
        if name in (b"MULTI", b"WATCH") and self.is_open:
            raise Error(f"ERR Command '{shown}' not allowed inside a transaction")
        if name == b"EXEC":
            return self._exec()
        if name == b"WATCH":
            return partial(self._watch, arguments[1:])
        if name == b"UNWATCH" and self.is_open:
            return self._queue(Fixed("UNWATCH", OK))
        if name == b"MULTI":
            self.is_open = True
        else:
            self.reset()
        self._client.record(name.decode())
        return OK

    def _step(self, name: bytes, arguments: list[bytes]) -> Step:
        if name in _ON_ALL_KEYS:
            why = (
                f"Command '{name.decode().lower()}' not allowed inside a transaction, which works "
                "on named keys; send it outside of MULTI"
            )
            raise error_of(ErrorCode.UNSUPPORTED_IN_TRANSACTION.reply(why))
        command = find_command(arguments)
        return self._step_of(arguments) if command is None else Call(command, arguments)

    def _queue(self, step: Step) -> Value | Deferred:
        if refusal_of(self._client, step) is None:
            return self._add(step, None)
        # Only during a `Pause` does a follower know of the latest grants.
        return lambda done: done(self._add(step, refusal_of(self._client, step)))

    def _add(self, step: Step, refusal: ErrorReply | None) -> Value:
        refusal = refusal or self._excess(step)
        if refusal is not None:
            self._is_aborted = True
            announce_writes(self._status, self._client, step)
            self._client.record(step.name, refusal)
            error = error_of(refusal)
            if isinstance(step, Call):
                return explained(error, step.arguments, self._settings)
            return error
        # Nothing of an aborted transaction will run.
        if not self._is_aborted:
            self._job.add(step)
        return QUEUED

    def _excess(self, step: Step) -> ErrorReply | None:
        # The setting counts MULTI, too.
        steps_max = self._service.limits.commands_max - 1
        if len(self._job.steps) >= steps_max:
            return over_quota(
                f"a transaction may have {steps_max} commands; send less, use a pipeline without "
                "MULTI, or raise --max-transaction-queue-len"
            )
        if self._job.size_bytes + size_of(step) > QUEUED_BYTES_MAX:
            return over_quota(f"a transaction may have {QUEUED_BYTES_MAX} bytes; send less")
        if not isinstance(step, Fixed) and self._job.key_count + len(step.keys) > KEYS_MAX:
            return over_quota(f"a transaction may name {KEYS_MAX} keys; send less")
        return None

    def _exec(self) -> Deferred:
        job, is_aborted, has_watch_failed = self._job, self._is_aborted, self._has_watch_failed
        self.reset()
        if is_aborted:
            raise Error("EXECABORT Transaction discarded because of previous errors.")
        if has_watch_failed:
            raise Error("EXECABORT Transaction discarded because of: a WATCH has failed")
        self._running_bytes = job.memory_bytes
        return lambda done: self._service.submit(self._client, job, partial(self._finish, done))

    def _finish(self, done: Callable[[Value], None], replies: list[Value]) -> None:
        self._running_bytes = 0
        done(replies[0])

    def _watch(self, keys: Sequence[bytes], done: Callable[[Value], None]) -> None:
        def answer(reply: vtp.Reply) -> None:
            if isinstance(reply, ErrorReply):
                self._client.record("WATCH", reply)
                done(error_of(reply))
                return
            assert isinstance(reply, vtp.Items)
            for item in reply.items:
                self._job.watch(vtp.RevisionGuard(item.key, item.revision, item.expires_at_ms))
            self._has_watch_failed = had_failed
            self._client.record("WATCH")
            done(OK)

        # A client that sends EXEC without waiting for this reply must not write unguarded.
        had_failed, self._has_watch_failed = self._has_watch_failed, True
        read = vtp.Read(tuple(dict.fromkeys(keys)))
        keys_max = self._service.shared_keys_max
        if len(self._job.watched.keys() | read.keys) > keys_max:
            remedy = "" if keys_max == vtp.GUARDS_MAX else ", or raise --max-keys-per-batch"
            answer(over_quota(f"a connection may watch {keys_max} keys; watch fewer{remedy}"))
        elif (refusal := self._client.refusal(read)) is not None:
            answer(refusal)
        else:
            self._client.submit(BoundedRead(read.keys, value_count=0, bytes_max=0), answer)
