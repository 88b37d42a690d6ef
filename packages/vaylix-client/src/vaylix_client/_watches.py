"""The state of a key or a prefix: reading it whole, and waiting for the next one. Pure.

A watch keeps nothing on the server but a WAIT with the tag that it has seen. A tag means the same
on every node, so after any interruption the watch only has to ask again.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from vaylix_client._arguments import to_bytes
from vaylix_client._call import call_of, positions
from vaylix_client._client_state import CLOSED
from vaylix_client._read_commands import ReadCommands
from vaylix_client._retry import backoff_seconds
from vaylix_client._steps import Pause, Poll, is_transient, send
from vaylix_client.errors import (
    CallTimeoutError,
    ClientError,
    ConnectError,
    InvalidCallError,
    QuotaExceededError,
)
from vaylix_protocol import PREFIX_KEYS_MAX, ErrorCode, Selector, Wait

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_client._arguments import Key
    from vaylix_client._call import Call
    from vaylix_client._item import Item
    from vaylix_client._settings import Settings
    from vaylix_client._steps import Runtime, Steps
    from vaylix_protocol import Tag

__all__ = [
    "Watch",
    "key_watch",
    "poll_seconds",
    "prefix_state",
    "prefix_watch",
    "wait_call",
    "wait_for_change",
    "watch_settings",
]

T = TypeVar("T")

# A WAIT is short, so that a node that hangs is noticed. With several hosts it ends before the
# missing answer makes the client ask the other nodes (`UNANSWERED_SECONDS`).
_POLL_SECONDS_IN_CLUSTER: Final = 1.5
_POLL_SECONDS: Final = 5.0
# How much later than that an answer may come, before the connection is given up.
GRACE_SECONDS = 5.0


def poll_seconds(settings: Settings) -> float:
    """Return how long one WAIT lasts at most."""
    return _POLL_SECONDS_IN_CLUSTER if settings.other_hosts else _POLL_SECONDS


def watch_settings(settings: Settings, late_reply_seconds: float) -> Settings:
    """Return the settings of a connection for watches, whose timeouts are not the caller's."""
    return replace(
        settings,
        call_timeout_seconds=poll_seconds(settings) + GRACE_SECONDS,
        late_reply_seconds=late_reply_seconds,
        in_flight_max=1024,
        retry_reads=0,
    )


def wait_call(selectors: Sequence[Selector], seconds: float) -> Call[tuple[int, ...]]:
    """Return the WAIT that gives the positions of the selectors whose tags differ."""
    return call_of(Wait(round(seconds * 1000), tuple(selectors)), positions)


def prefix_state(runtime: Runtime, prefix: Key) -> Steps[tuple[list[Item], Tag]]:
    """Read all pages of a prefix, and begin again whenever it changes between two of them."""
    deadline = runtime.deadline()
    items: list[Item] = []
    tag: Tag | None = None
    while True:
        after = items[-1].key if items else None
        call = ReadCommands.read_prefix_page(prefix, after=after, count=PREFIX_KEYS_MAX)
        page = yield from send(call)
        if page.tag is None:
            raise QuotaExceededError.of(
                ErrorCode.QUOTA_EXCEEDED,
                f"the prefix {prefix!r} has more than {PREFIX_KEYS_MAX} keys; use a longer one, "
                "or read it page by page with read_prefix_page()",
            )
        if items and page.tag != tag:
            if runtime.now() >= deadline:
                raise CallTimeoutError.of(
                    ErrorCode.TRANSPORT_IO_FAILED,
                    f"the prefix {prefix!r} kept changing between its pages; use a longer one, "
                    "or read it page by page with read_prefix_page()",
                    retryable=True,
                )
            items = []
            continue
        items += page.items
        tag = page.tag
        if not page.has_more:
            return items, tag


def wait_for_change(runtime: Runtime, selector: Selector, seconds: float | None) -> Steps[bool]:
    """Return true once the tag differs, false after `seconds`; a failover is waited out."""
    deadline = inf if seconds is None else runtime.now() + seconds
    failures = 0
    while (left := deadline - runtime.now()) > 0:
        if runtime.is_closed():
            raise CLOSED.not_sent()
        try:
            if (yield Poll(selector, left)):
                return True
            failures = 0
        except ClientError as error:
            if not is_transient(error):
                raise
            failures += 1
            yield Pause(max(0.0, min(backoff_seconds(failures), deadline - runtime.now())))
    return False


@dataclass(slots=True)
class Watch(Generic[T]):
    """One state after the other. `seen` is the tag of the latest."""

    runtime: Runtime
    name: bytes
    is_prefix: bool
    read: Callable[[], Steps[tuple[T, Tag]]]
    seen: Tag | None = None

    def next_state(self) -> Steps[T]:
        """Return the state now the first time, and then the next one that differs."""
        while True:
            if self.seen is not None:
                yield from self._wait(Selector(self.name, self.seen, self.is_prefix))
            state, tag = yield from self._read_until_answered()
            if tag != self.seen:
                self.seen = tag
                return state

    def _wait(self, selector: Selector) -> Steps[None]:
        try:
            yield from wait_for_change(self.runtime, selector, None)
        except QuotaExceededError:
            # If the prefix has grown too large, the read says so and names the remedy.
            yield from self._read_until_answered()
            raise

    def _read_until_answered(self) -> Steps[tuple[T, Tag]]:
        # Until the first state has come, a wrong address or an old server must end in an error.
        is_first = self.seen is None
        deadline = self.runtime.deadline() if is_first else inf
        failures = 0
        while True:
            try:
                return (yield from self.read())
            except ClientError as error:
                is_over = self.runtime.is_closed() or self.runtime.now() >= deadline
                is_unusable = is_first and isinstance(error, ConnectError | InvalidCallError)
                if is_over or is_unusable or not is_transient(error):
                    raise
            failures += 1
            yield Pause(backoff_seconds(failures))


def key_watch(runtime: Runtime, key: Key) -> Watch[Item]:
    """Return the watch of a key."""

    def read() -> Steps[tuple[Item, Tag]]:
        item = yield from send(ReadCommands.read(key))
        return item, item.tag

    return Watch(runtime, to_bytes(key), is_prefix=False, read=read)


def prefix_watch(runtime: Runtime, prefix: Key) -> Watch[list[Item]]:
    """Return the watch of a literal prefix."""
    name = to_bytes(prefix)
    return Watch(runtime, name, is_prefix=True, read=lambda: prefix_state(runtime, prefix))
