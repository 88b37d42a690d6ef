"""Reads and writes many keys of a Vaylix server, in requests that its limits allow.

Every request here can be repeated safely, so a lost connection or a new leader costs a pause.
A data engine without revisions has neither READ nor ATOMIC. It gets a request for each key, and
tells the expiry to the second only.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeVar

import vaylix_protocol as vtp
from vaylix_client._base.forks import random_fraction
from vaylix_client._call import call_of, text_entries, unexpected
from vaylix_client._connection.retry import backoff_seconds
from vaylix_client._connection.steps import is_transient
from vaylix_client._transfer.entries import shown_key, sizes_of
from vaylix_client.errors import (
    ClientError,
    InvalidCallError,
    NotLeaderError,
    PermissionDeniedError,
    QuotaExceededError,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from vaylix_client._transfer.entries import Entry
    from vaylix_client.blocking import Client


T = TypeVar("T")

_RETRY_SECONDS: Final = 15
# With frames of 8 MiB, this bounds the replies in memory.
_PIPELINE_REQUESTS: Final = 16
_REQUEST_BYTES: Final = 256 * 1024
# Upper bounds for the fields of a request beside keys and values, and for those of each entry.
_REQUEST_OVERHEAD_BYTES: Final = 64
_ENTRY_OVERHEAD_BYTES: Final = 48
_SCAN_KEYS: Final = 4096
# So many changes fit the default limits. A refused batch is split.
_CHANGES_MAX: Final = 64
_NOT_WRITTEN: Final = vtp.Bool(value=False)


class Server:
    """The server behind a client. Methods raise `ClientError`."""

    def __init__(self, client: Client) -> None:
        self._client = client
        health = client.health()
        self.first_health = health
        self.has_engine = "data_engine" in health
        extensions = health.get("extensions", "").lower().split(",")
        self.has_atomic, self.has_kinds = "atomic" in extensions, "set_typed" in extensions
        info: dict[str, str] = {}
        with suppress(PermissionDeniedError):
            info = client.info()
        # Empty for a user who may not see them; refusals then show what fits.
        self._limits = {
            name.removeprefix("runtime.max_"): int(text)
            for name, text in info.items()
            if name.startswith("runtime.max_") and text.isdigit()
        }
        self._batch_keys = min(vtp.GUARDS_MAX, self._limits.get("keys_per_batch", vtp.GUARDS_MAX))
        self.now_ms = 0
        """The time of the server at the last read."""

    def health(self) -> dict[str, str]:
        """Return the present reply to HEALTH; `first_health` has that of the start."""
        return text_entries(self._send(vtp.Health()))

    def scan(self, prefix: bytes) -> Iterator[list[bytes]]:
        """Yield the keys below a literal prefix, in pages."""
        # A pattern cannot escape its wildcards. As such they match themselves, among others.
        pattern, cursor = prefix.decode().partition("*")[0] + "*", 0
        while True:
            page = self._send(vtp.Scan(cursor, pattern, _SCAN_KEYS))
            assert isinstance(page, vtp.ScanPage)
            yield [key for key in page.keys if key.startswith(prefix)]
            if not (cursor := page.cursor):
                return

    def read(self, keys: Sequence[bytes]) -> Iterator[vtp.Item]:
        """Yield the item of each key, in order."""
        if not self.has_atomic:
            yield from self._read_singly(keys)
            return
        size = self._batch_keys
        batches = [keys[start : start + size] for start in range(0, len(keys), size)]
        for _, reply in self._exchange(
            batches, lambda some: vtp.Read(tuple(some)), lambda key: key
        ):
            assert isinstance(reply, vtp.Items)
            self.now_ms = reply.now_ms
            yield from reply.items

    def write(
        self, entries: Sequence[Entry], *, overwrites: bool, is_blind: bool
    ) -> Iterator[tuple[Sequence[Entry], bool]]:
        """Yield each batch of the entries, and whether it was written.

        Unless it `overwrites`, a batch is not written if one of its keys exists. With `is_blind`,
        the keys were not read and may need no write, so a refused batch is no error.
        """

        def command_of(batch: Sequence[Entry]) -> vtp.Command:
            if not self.has_atomic:
                return self._set(batch[0], overwrites=overwrites)
            guards = () if overwrites else [vtp.RevisionGuard(each.key, 0) for each in batch]
            pairs = tuple([(each.key, each.value) for each in batch if not each.kind])
            strings = [vtp.MSet(pairs)] if pairs else []
            singles = [
                vtp.SetTyped(each.key, each.value, each.kind, each.expires_at_ms)
                if each.kind
                else vtp.ExpireMs(each.key, each.expires_at_ms, is_absolute=True)
                for each in batch
                if each.kind or each.expires_at_ms
            ]
            return vtp.Atomic(tuple(guards), (*strings, *singles))

        batches, refusal = list(self._batches(entries)), _NOT_WRITTEN if is_blind else None
        for batch, reply in self._exchange(batches, command_of, lambda entry: entry.key, refusal):
            if isinstance(reply, vtp.AtomicResult):
                yield batch, reply.succeeded
            else:
                yield batch, reply != _NOT_WRITTEN

    def commit(self, changes: Mapping[Entry, vtp.Atomic]) -> Iterator[Entry]:
        """Send the small, guarded changes of entries in batches; yield those that were not made."""

        def command_of(batch: Sequence[Entry]) -> vtp.Command:
            guards = [guard for each in batch for guard in changes[each].guards]
            commands = [command for each in batch for command in changes[each].commands]
            return vtp.Atomic(tuple(guards), tuple(commands))

        entries, size = list(changes), _CHANGES_MAX
        batches = [entries[start : start + size] for start in range(0, len(entries), size)]
        for batch, reply in self._exchange(batches, command_of, lambda entry: entry.key):
            assert isinstance(reply, vtp.AtomicResult)
            if not reply.succeeded:
                yield from batch

    def refusal_of(self, entry: Entry) -> str | None:
        """Return why the server would refuse an entry for its size, and the remedy; or None."""
        sizes = {
            "key_bytes": ("the key has", len(entry.key)),
            "value_bytes": ("the value has", entry.value_bytes),
            "request_payload_bytes": (
                "the request needs",
                _bytes_of(entry) + _REQUEST_OVERHEAD_BYTES,
            ),
        }
        if sizes["request_payload_bytes"][1] > vtp.FRAME_BYTES_MAX:
            at_least = "at least " if entry.kind and entry.unread_bytes else ""
            has = f"the value has {at_least}{entry.value_bytes} bytes"
            return f"{has}, more than any request holds; split it"
        excesses = [
            f"{what} {size} bytes and the server allows {self._limits[name]}, "
            f"so raise its --max-{name.replace('_', '-')}"
            for name, (what, size) in sizes.items()
            if size > self._limits.get(name, size)
        ]
        if self._limits or not self.has_atomic:
            return "; ".join(excesses) or None
        try:
            # A guard is subject to the limits of a write, and changes nothing.
            self._send(vtp.Atomic((vtp.ValueGuard(entry.key, entry.value),), ()))
        except QuotaExceededError as error:
            return error.message
        except InvalidCallError as error:
            return f"{error.message}; a user who may run INFO can use --max-request-payload-bytes"
        return None

    def _batches(self, entries: Sequence[Entry]) -> Iterator[Sequence[Entry]]:
        keys_max = self._batch_keys if self.has_atomic else 1
        # An ATOMIC has one MSET, and a command for each hash or expiry.
        singles_max = self._limits.get("transaction_queue_len", 128) - 1
        bytes_max = min(_REQUEST_BYTES, self._limits.get("request_payload_bytes", _REQUEST_BYTES))
        start, size, singles = 0, _REQUEST_OVERHEAD_BYTES, 0
        _, _, request_sizes = sizes_of(entries)
        for index, entry in enumerate(entries):
            size += request_sizes[index] + _ENTRY_OVERHEAD_BYTES
            if entry.kind or entry.expires_at_ms:
                singles += 1
            is_full = index - start == keys_max or size > bytes_max or singles > singles_max
            if is_full and index > start:
                yield entries[start:index]
                start, size = index, _REQUEST_OVERHEAD_BYTES + _bytes_of(entry)
                singles = bool(entry.kind or entry.expires_at_ms)
        if entries:
            yield entries[start:]

    def _set(self, entry: Entry, *, overwrites: bool) -> vtp.Set:
        condition = vtp.SetCondition.NONE if overwrites else vtp.SetCondition.NX
        lifetime = vtp.Expiration(vtp.TimeUnit.MILLISECONDS, entry.expires_at_ms - self.now_ms)
        return vtp.Set(entry.key, entry.value, condition, lifetime if entry.expires_at_ms else None)

    def _read_singly(self, keys: Sequence[bytes]) -> Iterator[vtp.Item]:
        for start in range(0, len(keys), _PIPELINE_REQUESTS):
            some = keys[start : start + _PIPELINE_REQUESTS]
            self.now_ms = time.time_ns() // 1_000_000
            commands = [kind(key) for key in some for kind in (vtp.Get, vtp.Ttl)]
            outcomes = self._pipeline(commands)
            replies = [
                self._send(command) if isinstance(outcome, ClientError) else outcome
                for command, outcome in zip(commands, outcomes, strict=True)
            ]
            for key, value, ttl in zip(some, replies[::2], replies[1::2], strict=True):
                assert isinstance(ttl, vtp.Integer)
                # TTL answers -1 without an expiry, and -2 without a key.
                data = value.data if isinstance(value, vtp.Value) and ttl.value != -2 else None
                yield vtp.Item(key, data, 0, 0 if ttl.value < 0 else self.now_ms + 1000 * ttl.value)

    def _exchange(
        self,
        batches: Sequence[Sequence[T]],
        command_of: Callable[[Sequence[T]], vtp.Command],
        key_of: Callable[[T], bytes],
        refusal: vtp.Reply | None = None,
    ) -> Iterator[tuple[Sequence[T], vtp.Reply]]:
        """Yield each batch with its reply, in order. A refused batch is sent again in halves.

        That adapts to unknown limits and large values, and finds the key to name in an error.
        If `refusal` is given, a refused batch gets that reply instead.
        """
        for start in range(0, len(batches), _PIPELINE_REQUESTS):
            some = batches[start : start + _PIPELINE_REQUESTS]
            outcomes = self._pipeline([command_of(batch) for batch in some])
            for batch, outcome in zip(some, outcomes, strict=True):
                try:
                    yield batch, self._settled(outcome, lambda: command_of(batch))  # noqa: B023
                except (QuotaExceededError, PermissionDeniedError, InvalidCallError) as error:
                    if refusal is not None:
                        yield batch, refusal
                        continue
                    if len(batch) == 1:
                        error.hint = f"this concerns the key {shown_key(key_of(batch[0]))}"
                        raise
                    for half in (batch[: len(batch) // 2], batch[len(batch) // 2 :]):
                        yield from self._exchange([half], command_of, key_of)

    def _settled(
        self, outcome: vtp.Reply | ClientError, command: Callable[[], vtp.Command]
    ) -> vtp.Reply:
        if not isinstance(outcome, ClientError):
            return outcome
        if not is_transient(outcome):
            raise outcome
        return self._send(command())

    def _pipeline(self, commands: Sequence[vtp.Command]) -> list[vtp.Reply | ClientError]:
        pending = []
        with suppress(ClientError), self._client.pipeline() as pipeline:
            pending = [pipeline.execute(call_of(command, _accepted)) for command in commands]
        outcomes: list[vtp.Reply | ClientError] = []
        for each in pending:
            try:
                outcomes.append(each.result())
            except ClientError as error:
                outcomes.append(error)
        return outcomes

    def _send(self, command: vtp.Command) -> vtp.Reply:
        deadline, attempts = time.monotonic() + _RETRY_SECONDS, 0
        while True:
            try:
                return self._client.execute(call_of(command, _accepted))
            except ClientError as error:
                # The client has already looked for the leader.
                is_final = isinstance(error, NotLeaderError) or not is_transient(error)
                if is_final or time.monotonic() > deadline:
                    raise
            attempts += 1
            time.sleep(backoff_seconds(attempts, random_fraction()))


def _accepted(reply: vtp.Reply) -> vtp.Reply:
    if isinstance(reply, vtp.ErrorReply):
        raise unexpected(reply)
    return reply


def _bytes_of(entry: Entry) -> int:
    """Return the most that an entry adds to a request: guard, pair and expiry each name the key."""
    return 3 * len(entry.key) + entry.value_bytes + _ENTRY_OVERHEAD_BYTES
