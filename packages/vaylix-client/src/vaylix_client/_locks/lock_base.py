"""What the locks of the asyncio and the blocking client have in common."""

from __future__ import annotations

import os
import socket
from datetime import timedelta
from math import inf
from typing import TYPE_CHECKING, Generic, TypeVar

from vaylix_client._base.arguments import lifetime_ms, to_bytes, value_bytes
from vaylix_client._item import HOLDER_FORMAT
from vaylix_client._locks.lease import Lease
from vaylix_client._locks.lock_clock import TTL_SECONDS_MAX, TTL_SECONDS_MIN
from vaylix_client._locks.lock_steps import nested_error
from vaylix_client.errors import InvalidCallError
from vaylix_protocol import ErrorCode, RevisionGuard
from vaylix_protocol.consul_keys import TICKET_MARK

if TYPE_CHECKING:
    from vaylix_client._base.arguments import Key, Lifetime, Value
    from vaylix_client._connection.steps import Runtime


RunT = TypeVar("RunT")
KeeperT = TypeVar("KeeperT")


class LockBase(Generic[RunT, KeeperT]):
    """The arguments of a lock, and its latest lease. One holder at a time may use it.

    Its client gives it `run`, which executes steps, and the `keeper` that renews it.
    """

    def __init__(
        self,
        run: RunT,
        runtime: Runtime,
        keeper: KeeperT,
        *,
        name: Key,
        ttl: Lifetime,
        wait: Lifetime | None,
        value: Value,
        identify: bool,
    ) -> None:
        self._run = run
        self._runtime = runtime
        self._keeper = keeper
        self._key = to_bytes(name)
        self._value = value_bytes(value)
        self._names_process = identify and not self._value
        ttl_seconds = _seconds(ttl)
        # Written the other way round, the comparisons would let NaN pass.
        if not TTL_SECONDS_MIN <= ttl_seconds <= TTL_SECONDS_MAX:
            raise _invalid("ttl", ttl, f"from {TTL_SECONDS_MIN} to {TTL_SECONDS_MAX} seconds")
        self._ttl_ms = lifetime_ms(ttl)
        # See `Lease`. The shell sets it for the job of `lock`.
        self._margin_ms = 0
        self._wait_seconds = inf if wait is None else _seconds(wait)
        if not self._wait_seconds >= 0:
            raise _invalid("wait", wait, "0 or more seconds, or None to wait without a limit")
        self._lease: Lease | None = None
        self._is_in_use = False
        self._pid = 0

    @property
    def name(self) -> str:
        """The key of the lock."""
        return self._key.decode(errors="backslashreplace")

    @property
    def token(self) -> int:
        """The fencing token: above that of every earlier holder, and constant until the release."""
        return self._acquired().token

    @property
    def guard(self) -> RevisionGuard:
        """The condition that the server still has this lock, for `check` of a transaction."""
        return RevisionGuard(self._key, self._acquired().stored.revision)

    def _acquired(self) -> Lease:
        if self._lease is None:
            raise RuntimeError(f"the lock '{self.name}' was not acquired; use with, or acquire()")
        return self._lease

    def _held(self) -> Lease:
        lease = self._acquired()
        if lease.is_ended:
            raise RuntimeError(f"the lock '{self.name}' was released")
        return lease

    def _held_here(self) -> Lease:
        if self._lease is not None and self._is_inherited:
            raise RuntimeError(f"the lock '{self.name}' belongs to the process that acquired it")
        return self._held()

    def _new_lease(self, caller: object) -> Lease:
        if self._is_in_use:
            if self._lease is not None and self._lease.caller is caller:
                raise nested_error(self._lease)
            raise RuntimeError(f"the lock '{self.name}' is in use; call lock() for each holder")
        self._is_in_use, self._lease, self._pid = True, None, os.getpid()
        value = self._value
        if self._names_process:
            value = HOLDER_FORMAT % (self._pid, os.fsencode(socket.gethostname()))
        # An acquire that does not wait takes no place in the queue, so it has no ticket.
        owner = (TICKET_MARK if self._wait_seconds else "") + os.urandom(16).hex()
        return Lease(self._key, owner[:32], value, self._ttl_ms, caller, self._margin_ms)

    @property
    def _is_inherited(self) -> bool:
        """Whether this process was forked within the block; the lock stays its parent's."""
        return self._pid != os.getpid()

    def _report_loss(self, leaving: BaseException | None) -> None:
        """Raise the error of a lost lock, or note it on the exception that leaves the block."""
        loss = self._acquired().loss()
        if loss is None:
            return
        if leaving is None:
            raise loss
        leaving.add_note(str(loss))


def _seconds(duration: Lifetime) -> float:
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if isinstance(duration, bool) or not isinstance(duration, int | float):
        raise TypeError(f"expected seconds or a timedelta, got {type(duration).__name__}")
    return duration


def _invalid(argument: str, given: object, allowed: str) -> InvalidCallError:
    message = f"invalid {argument} of a lock: {given}; give {allowed}"
    return InvalidCallError.of(ErrorCode.INVALID_OPTION, message)
