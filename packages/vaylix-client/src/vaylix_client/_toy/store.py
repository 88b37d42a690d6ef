"""The dictionary behind the toy server: what each data command does, briefly."""

from __future__ import annotations

import math
import re
from copy import copy
from typing import TYPE_CHECKING, Final

from vaylix_protocol import (
    COMMAND_TYPES,
    Add,
    Bool,
    Clear,
    Command,
    Count,
    CountReply,
    DbSize,
    Decr,
    Del,
    Entries,
    ErrorCode,
    ErrorReply,
    Exists,
    Expiration,
    Expire,
    ExpireMs,
    Get,
    GetDel,
    GetEx,
    Incr,
    Integer,
    List,
    MGet,
    MSet,
    NotFound,
    Ok,
    Persist,
    Ping,
    Rename,
    RenameNx,
    Reply,
    ReplyKind,
    Scan,
    ScanPage,
    Set,
    SetCondition,
    SetNx,
    SetTyped,
    Strings,
    Sum,
    TimeUnit,
    Ttl,
    Value,
    error_reply,
    reply_kind_of,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_protocol import AtomicResult


_NUMBER = re.compile(rb"[+-]?[0-9]+")
_CANONICAL_NUMBER = re.compile(rb"0|-?[1-9][0-9]*")

DATA_COMMANDS: Final = tuple(kind for kind in COMMAND_TYPES.values() if kind.spec.queueable)


class ToyStore:
    """Keys with values, versions, revisions, and seconds to live that only `advance` runs down."""

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.versions: dict[bytes, int] = {}
        self.expiries: dict[bytes, float] = {}
        self.revisions: dict[bytes, int] = {}
        # By once key: the value that was stored there, and the reply that it stands for.
        self.records: dict[bytes, tuple[bytes, AtomicResult]] = {}
        self.revision = 1
        self.now_ms = 1_000_000

    def apply(self, command: Command) -> Reply:
        """Execute a command. It must be one of `DATA_COMMANDS`."""
        self.revision += 1
        return self._apply(command)

    def apply_all(self, commands: Iterable[Command | ExpireMs]) -> tuple[Reply, ...] | ErrorReply:
        """Execute commands with one revision; change nothing if one of them fails."""
        before = {name: copy(value) for name, value in vars(self).items()}
        self.revision += 1
        results: list[Reply] = []
        for command in commands:
            reply = self._apply(command)
            if isinstance(reply, ErrorReply):
                vars(self).update(before)
                return reply
            results.append(reply)
        return tuple(results)

    def advance(self, seconds: float) -> None:
        """Let time pass, and drop the keys that expire in it."""
        ms = round(seconds * 1000)
        self.now_ms += ms
        for key in list(self.expiries):
            self._expire_in(key, (self.ttl_ms(key) or 0) - ms)

    def ttl_ms(self, key: bytes) -> int | None:
        """Return the milliseconds that a key has left, if it expires."""
        return round(self.expiries[key] * 1000) if key in self.expiries else None

    def _apply(self, command: Command | ExpireMs) -> Reply:
        if isinstance(command, ExpireMs):
            exists = command.key in self.values
            self._expire_in(command.key, command.ms - (self.now_ms if command.is_absolute else 0))
            return Bool(exists)
        if isinstance(command, SetTyped):
            return ErrorCode.UNSUPPORTED_COMMAND.reply("the test server stores only strings")
        return self._read(command) or self._write(command) or self._change(command)

    def _read(self, command: Command) -> Reply | None:
        match command:
            case Ping(message):
                return Value(b"PONG" if message is None else message)
            case Get(key):
                return self._value(key)
            case Exists(key):
                return Bool(key in self.values)
            case MGet(keys):
                return Strings(tuple(map(self.values.get, keys)))
            case Ttl(key):
                return Integer(math.ceil(self.expiries.get(key, -1)) if key in self.values else -2)
            case DbSize() | Count():
                return CountReply(len(self.values))
            case List():
                return Entries(tuple(sorted(self.values.items())))
            case Scan(cursor, pattern, count):
                return self._scan(cursor, pattern, count)
        return None

    def _write(self, command: Command) -> Reply | None:
        match command:
            case Set():
                return self._set(command)
            case SetNx(key, value):
                return Bool(key not in self.values and self._put(key, value))
            case MSet(pairs):
                for key, value in pairs:
                    self._put(key, value)
                return Ok()
            case GetDel(key):
                found = self._value(key)
                self._drop(key)
                return found
            case GetEx(key, expiration, persist):
                found = self._value(key)
                if persist and expiration is None:
                    self.expiries.pop(key, None)
                self._expire(key, expiration)
                return found
            case Add():
                return self._add_and_keep_expiry(command)
        return None

    def _change(self, command: Command) -> Reply:
        match command:
            case Del(keys):
                return CountReply(sum(self._drop(key) for key in keys))
            case Incr(key):
                return self._add(key, 1)
            case Decr(key):
                return self._add(key, -1)
            case Expire(key, seconds):
                exists = key in self.values
                self._expire(key, Expiration(TimeUnit.SECONDS, seconds))
                return Bool(exists)
            case Rename(source, destination):
                return Bool(self._rename(source, destination))
            case RenameNx(source, destination):
                return Bool(destination not in self.values and self._rename(source, destination))
            case Clear():
                for key in list(self.values):
                    self._drop(key)
                return Ok()
            case Persist(key):
                return Bool(self.expiries.pop(key, None) is not None)
        raise AssertionError(f"not a data command: {type(command).__name__}")

    def _value(self, key: bytes) -> Reply:
        value = self.values.get(key)
        return NotFound() if value is None else Value(value)

    def _put(self, key: bytes, value: bytes) -> bool:
        self.values[key] = value
        self.versions[key] = self.versions.get(key, 0) + 1
        self.revisions[key] = self.revision
        self.expiries.pop(key, None)
        return True

    def _drop(self, key: bytes) -> bool:
        self.versions.pop(key, None)
        self.revisions.pop(key, None)
        self.records.pop(key, None)
        self.expiries.pop(key, None)
        return self.values.pop(key, None) is not None

    def _expire(self, key: bytes, expiration: Expiration | None) -> None:
        if expiration is not None:
            unit_ms = 1000 if expiration.unit is TimeUnit.SECONDS else 1
            self._expire_in(key, expiration.amount * unit_ms)

    def _expire_in(self, key: bytes, ms: int) -> None:
        if ms <= 0:
            self._drop(key)
        elif key in self.values:
            self.expiries[key] = ms / 1000 if ms % 1000 else ms // 1000

    def _set(self, command: Set) -> Reply:
        previous = self._value(command.key)
        exists = command.key in self.values
        passes = (
            command.condition is SetCondition.NONE
            or (command.condition is SetCondition.XX) == exists
        ) and command.if_version in {None, self.versions.get(command.key)}
        if passes:
            kept = self.expiries.get(command.key) if command.keep_ttl else None
            self._put(command.key, command.value)
            if kept is not None:
                self.expiries[command.key] = kept
            self._expire(command.key, command.expiration)
        if command.return_previous:
            return previous
        return Bool(passes) if reply_kind_of(command) is ReplyKind.BOOL else Ok()

    def _add_and_keep_expiry(self, command: Add) -> Reply:
        ttl_ms = self.ttl_ms(command.key) or command.ttl_ms
        total = self._add(command.key, command.delta, _CANONICAL_NUMBER)
        if not isinstance(total, Integer):
            return total
        if ttl_ms is not None:
            self._expire_in(command.key, ttl_ms)
        return Sum(total.value, ttl_ms)

    def _add(self, key: bytes, delta: int, number: re.Pattern[bytes] = _NUMBER) -> Reply:
        text = self.values.get(key, b"0")
        if not number.fullmatch(text):
            shown = text.decode(errors="replace")
            return error_reply(ErrorCode.NOT_AN_INTEGER, key=key.decode(), value=shown)
        total = int(text) + delta
        if not -(2**63) <= total < 2**63:
            return error_reply(ErrorCode.NUMERIC_OVERFLOW, key=key.decode())
        self._put(key, str(total).encode())
        return Integer(total)

    def _rename(self, source: bytes, destination: bytes) -> bool:
        if source not in self.values:
            return False
        value, expiry = self.values[source], self.expiries.get(source)
        self._drop(source)
        self._put(destination, value)
        if expiry is not None:
            self.expiries[destination] = expiry
        return True

    def _scan(self, cursor: int, pattern: str | None, count: int | None) -> Reply:
        glob = "*" if pattern is None else pattern
        wanted = "".join({"*": ".*", "?": "."}.get(char) or re.escape(char) for char in glob)
        keys = [k for k in sorted(self.values) if re.fullmatch(wanted, k.decode(), re.DOTALL)]
        end = cursor + (10 if count is None else max(1, count))
        return ScanPage(end if end < len(keys) else 0, tuple(keys[cursor:end]))
