"""What a command answers: plain Python values, and a few types where none fits.

| wire result | here |
| --- | --- |
| OK, NOT_FOUND | `Answer.OK`, `Answer.NOT_FOUND` |
| VALUE | `bytes` |
| BOOL | `bool` |
| COUNT, INT | `int`; the command tells which |
| STRINGS | `tuple` of `bytes` or None |
| SCAN | `ScanPage` |
| ENTRIES of LIST | `list` of (key, value) |
| EXEC | `ExecResult` |
| ERROR | `CommandFailure` |
"""

from __future__ import annotations

from enum import Enum
from typing import Final, TypeAlias

import msgspec

__all__ = [
    "Answer",
    "CommandFailure",
    "ExecResult",
    "FailureCode",
    "Result",
    "ScanPage",
    "SimpleResult",
    "reply_bytes",
]


class Answer(Enum):
    """The two answers without content."""

    OK = "ok"
    NOT_FOUND = "not found"


class FailureCode(Enum):
    """Why a command was refused; the values are codes of the error catalogue."""

    NOT_AN_INTEGER = "ENG-015"
    NUMERIC_OVERFLOW = "ENG-016"
    REPLY_TOO_LARGE = "SRV-013"
    LIST_TOO_LARGE = "SRV-013"  # noqa: PIE796  # Its earlier name.
    NO_SUCH_RESTORE = "ENG-011"


class CommandFailure(msgspec.Struct, frozen=True, gc=False):
    """A command that was refused and changed nothing.

    `key` is the key that it failed on and `value` what was found there, if that matters. For a
    reply that is too large, `reply_bytes` is what it takes at least, and `reply_bytes_max` what it
    may take.
    """

    code: FailureCode
    key: bytes = b""
    value: bytes = b""
    reply_bytes: int = 0
    reply_bytes_max: int = 0

    @property
    def message(self) -> str:
        """The text of the error, as the error catalogue words it (without a prefix)."""
        key = self.key.decode(errors="replace")
        if self.code is FailureCode.NOT_AN_INTEGER:
            value = self.value.decode(errors="replace")
            return f"value for key '{key}' is not a valid integer: {value}"
        if self.code is FailureCode.NUMERIC_OVERFLOW:
            return f"numeric overflow for key '{key}'"
        if self.code is FailureCode.NO_SUCH_RESTORE:
            return "invalid storage operation: this restore was given up or has lost a part"
        return (
            f"the reply would take {self.reply_bytes} bytes or more, and may take "
            f"{self.reply_bytes_max}; ask for less at a time, or use SCAN"
        )


class ScanPage(msgspec.Struct, frozen=True, gc=False):
    """Keys of one SCAN call, sorted, and the cursor of the next call; 0 means the end."""

    cursor: int
    keys: list[bytes]


SimpleResult: TypeAlias = (
    Answer
    | bytes
    | bool
    | int
    | tuple[bytes | None, ...]
    | ScanPage
    | list[tuple[bytes, bytes]]
    | CommandFailure
)


class ExecResult(msgspec.Struct, frozen=True):
    """One result for each command of an EXEC that was carried out."""

    results: tuple[SimpleResult, ...]


Result: TypeAlias = SimpleResult | ExecResult

# Payloads of VTP2 replies: lengths and counts take 4 bytes, lengths of keys 2, flags and tags 1.
_KEY_OVERHEAD_BYTES: Final = 2
_VALUE_OVERHEAD_BYTES: Final = 4
_COUNT_BYTES: Final = 4


def reply_bytes(result: Result) -> int:
    """Return what a result takes as the payload of a VTP2 reply; 0 for a refusal."""
    if isinstance(result, bytes):
        return _VALUE_OVERHEAD_BYTES + len(result)
    if isinstance(result, bool):
        return 1
    if isinstance(result, int):
        return 8
    if isinstance(result, tuple):
        return _COUNT_BYTES + sum(
            1 if value is None else 1 + _VALUE_OVERHEAD_BYTES + len(value) for value in result
        )
    if isinstance(result, list):
        overhead = _KEY_OVERHEAD_BYTES + _VALUE_OVERHEAD_BYTES
        return _COUNT_BYTES + sum(overhead + len(key) + len(value) for key, value in result)
    if isinstance(result, ScanPage):
        return 8 + _COUNT_BYTES + sum(_KEY_OVERHEAD_BYTES + len(key) for key in result.keys)
    if isinstance(result, ExecResult):
        return _COUNT_BYTES + sum(1 + reply_bytes(part) for part in result.results)
    return 0
