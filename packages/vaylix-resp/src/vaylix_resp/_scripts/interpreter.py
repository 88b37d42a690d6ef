"""Lua 5.1 with the sandbox of `sandbox.lua`. It runs only in the worker."""

from __future__ import annotations

import math
import os
from decimal import Decimal
from importlib.resources import files
from typing import TYPE_CHECKING, Any, Final, NoReturn

from lupa import lua51  # type: ignore[import-untyped]

from vaylix_resp._keyless import REDIS_VERSION
from vaylix_resp._scripts.cache import digest_of
from vaylix_resp._scripts.entries import LUA_VALUE_BYTES_MAX, NEW_EXPIRY, NEW_VALUE, LuaEntries
from vaylix_resp._scripts.messages import (
    LINE_BYTES_MAX,
    LIST_LENGTH_MAX,
    MEMORY_BYTES_MAX,
    REPLY_BYTES_MAX,
    TOKENS_MAX,
    Token,
    Tokens,
)
from vaylix_resp._wire.values import Error, Listing, Status, Value

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_resp._scripts.messages import Batch, Reply

# Lua 5.1 does not collect garbage when memory runs out, so a script must not inherit much.
_INHERITED_BYTES_MAX: Final = 8 * 1024**2
_RESERVED_BYTES: Final = 1024**2
# The header of a string, and its slots in an array and in the string table, which grow by doubling.
_ELEMENT_BYTES: Final = 96
_INTEGER_MIN: Final = -(2**63)


class LimitError(Exception):
    """A script has tried what the sandbox forbids, or passed a limit. Its writes do not count."""


def _no_attributes(*_: object) -> NoReturn:
    raise AttributeError


class Interpreter:
    """Runs scripts in turn; `call` carries out a command that has no short form."""

    def __init__(self, call: Callable[[list[bytes]], Value]) -> None:
        self._call = call
        # Lua's objects have no types.
        self._lua: Any = lua51.LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            unpack_returned_tuples=True,
            attribute_filter=_no_attributes,
            max_memory=MEMORY_BYTES_MAX,
        )
        home = files("vaylix_resp._scripts")
        self._commands = self._lua.execute(
            (home / "commands.lua").read_bytes(),
            *(_number_text, LUA_VALUE_BYTES_MAX, NEW_EXPIRY, NEW_VALUE),
            name="@commands",
        )
        self._compile, self._load, self._run = self._lua.execute(
            (home / "sandbox.lua").read_bytes(),
            self._host_call,
            _number_text,
            digest_of,
            lambda: int.from_bytes(os.urandom(4)) >> 1,
            self._commands,
            self._lua.execute((home / "cjson.lua").read_bytes(), name="@cjson"),
            TOKENS_MAX,
            LIST_LENGTH_MAX,
            REDIS_VERSION.encode(),
            name="@sandbox",
        )
        self._functions: dict[bytes, object] = {}

    @property
    def has_written(self) -> bool:
        """Whether a short form has changed a key in the last run."""
        return bool(self._commands[b"has_written"]())

    def load(self, batch: Batch) -> LuaEntries:
        """Prepare for the calls of a batch; raises MemoryError."""
        self._load()
        self._collect_garbage()
        table = self._lua.table_from
        entries = LuaEntries(batch, table, self._commands[b"take_changes"])
        is_short = not batch.reports_commands and batch.value_bytes_max >= LUA_VALUE_BYTES_MAX
        self._load(table(batch.operands), is_short, *entries.state)
        return entries

    def compile(self, source: bytes) -> object:
        """Return the function of a script; raises `Error` for its syntax, and MemoryError."""
        self._collect_garbage()
        function = self._functions.get(source)
        if function is None:
            function = self._compile(b"--" + source if source.startswith(b"#!") else source)
            if isinstance(function, tuple):
                reason = function[1].decode(errors="replace")
                raise Error(f"ERR Error compiling script (new function): {reason}")
            self._functions[source] = function
        return function

    def run(self, function: object, at: int) -> Reply:
        """Return the reply of the call at an index of `Batch.operands`.

        Raises the `Error` that ended it, LimitError or MemoryError.
        """
        result = self._run(function, at)
        if isinstance(result, int) or result is None:
            return result
        if isinstance(result, bytes):
            _check_reply(len(result))
            return result
        if isinstance(result, float):
            return _integer(result)
        kind = result[0]
        if kind == b"list":
            return [_integer(each) if isinstance(each, float) else each for each in result[1:]]
        if kind == b"tokens":
            return Tokens(_tokens(result[1]))
        if kind == b"memory":
            raise MemoryError
        text = result[1][:4096].decode(errors="replace")
        raise Error(text) if kind == b"error" else LimitError(text)

    def _collect_garbage(self) -> None:
        # This also bounds the table of functions.
        if self._lua.get_memory_used() > _INHERITED_BYTES_MAX:
            self._functions.clear()
            self._lua.gccollect()

    def _host_call(self, *arguments: bytes) -> tuple[bytes, object]:
        try:
            # The command may write into tables of Lua.
            self._check_memory(0)
            return self._for_lua(self._call(list(arguments)))
        except LimitError as error:
            return b"violation", str(error).encode()
        except MemoryError:
            return b"memory", None

    def _for_lua(self, value: Value) -> tuple[bytes, object]:
        self._check_memory(len(value) if isinstance(value, bytes) else 0)
        if isinstance(value, (bytes, int)):
            return b"plain", value
        if value is None:
            return b"null", None
        if isinstance(value, Status):
            return b"ok", value.text.encode()
        if isinstance(value, Error):
            return b"err", value.text.encode(errors="replace")
        if isinstance(value, Listing):
            strings: list[Value] = [each for part in value.parts for each in part]
            return b"map" if value.is_map else b"plain", self._table(strings, {})
        assert isinstance(value, list)
        return b"array", self._table(value, {b"n": len(value)})

    def _table(self, values: list[Value], fields: dict[bytes, int]) -> object:
        size = sum([len(each) for each in values if isinstance(each, bytes)])
        elements = [self._table(each, {}) if isinstance(each, list) else each for each in values]
        self._check_memory(size + _ELEMENT_BYTES * len(values))
        return self._lua.table_from(elements, fields)

    def _check_memory(self, size: int) -> None:
        # If Lua ran out of memory within lupa, the worker would hang until its timer ends it.
        if self._lua.get_memory_used() + size > MEMORY_BYTES_MAX - _RESERVED_BYTES:
            raise MemoryError


def _number_text(number: float) -> bytes:
    """Return a number as Redis passes it to a command: the fewest digits, in its notation."""
    if abs(number) <= 2**62 and number % 1 == 0:
        return b"%d" % number
    if not math.isfinite(number):
        return b"%f" % number
    text = repr(float(number))
    # Rate limiters store times with a fraction, and Decimal is slow.
    if 1e4 <= number < 1e15:
        whole, _, fraction = text.partition(".")
        if len(fraction) >= 7:
            text = f"{whole[0]}.{whole[1:]}{fraction}e+{len(whole) - 1}"
        return text.encode()
    shortest = Decimal(text).normalize()
    places, magnitude = len(shortest.as_tuple().digits), shortest.adjusted()
    decimals = places - 1 - magnitude
    is_plain = -8 < decimals < 7 or (decimals > 0 and abs(magnitude) < 4)
    return format(shortest, "f" if is_plain else "e").encode()


def _integer(number: float) -> int:
    """Return what Redis's cast gives on x86-64, also for NaN."""
    return int(number) if abs(number) < 2**63 else _INTEGER_MIN


def _check_reply(size: int) -> None:
    if size > REPLY_BYTES_MAX:
        raise LimitError(f"ERR the reply is larger than {REPLY_BYTES_MAX} bytes")


def _tokens(table: Any) -> list[Token]:  # noqa: ANN401
    tokens: list[Token] = []
    size = 0
    for index in range(1, len(table), 2):
        kind, content = table[index], table[index + 1]
        if isinstance(content, bytes):
            size += len(content)
            _check_reply(size)
            if kind in (b"+", b"-", b"(") and len(content) > LINE_BYTES_MAX:
                raise LimitError(f"ERR a status or an error is longer than {LINE_BYTES_MAX} bytes")
        else:
            content = _integer(content)
        tokens.append((kind, content))
    return tokens
