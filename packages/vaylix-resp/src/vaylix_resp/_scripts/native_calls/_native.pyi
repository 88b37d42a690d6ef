# ruff: noqa: PYI021  # The interface is documented here, where editors look.
from collections.abc import Callable
from typing import Protocol

from vaylix_resp._commands._entries import Entry

class _Host(Protocol):
    def compile(self, source: bytes, /) -> int | bytes: ...
    def unusual_reply(self, source: bytes, has_written: bool, /) -> bytes: ...

class NativeCalls:
    """The native form of `PythonRunner`. Only one thread of a process may use this module."""

    # The size of the replies and writes that are in Python objects. The host adds its own.
    python_bytes: int

    def __init__(
        self,
        functions: dict[bytes, int],
        position: memoryview,
        set_timer: Callable[[float], object],
    ) -> None: ...
    def attach(self, lua_path: bytes, executor: object, use_native: Callable[[], None]) -> bool:
        """Connect to Lua and the executor; return whether both offer their C functions.

        Only then may `run` be called, and only while that interpreter exists.
        """

    def run(self, message: bytes, count: int, host: _Host) -> tuple[int, list[bytes], int, bytes]:
        """Run up to `count` calls; return number and encoding of the replies, and of the writes.

        The host may call the methods below meanwhile.
        """

    def settings(self) -> tuple[int, int]:
        """Return `now_ms` and `value_bytes_max` of the batch."""

    def current_call(self) -> tuple[dict[bytes, int], bool]:
        """Return the numbers of the declared keys, and whether the script may only read."""

    def take(self, number: int) -> tuple[bytes | None, int, int, bool, bool, bool]:
        """Hand a key over to Python; return value, kind, expiry, and the flags of `put_back`."""

    def put_back(
        self,
        number: int,
        entry: Entry | None,
        is_absent: bool,
        is_changed: bool,
        is_replaced: bool,
        /,
    ) -> None:
        """Take a key back. The entry of an absent key is its last one; see `LastEntries`."""
