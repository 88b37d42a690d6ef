"""Builds and parses the field `reason` of HEALTH, which lists the problems of a node.

The form is `some_name: explanation; other_name: explanation`, where an explanation is optional.
Released clients read this text, and released servers send it. So its form may not change.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

__all__ = [
    "BACKUP_FAILED",
    "BACKUP_HISTORY_LOST",
    "MEMORY_LOW",
    "describe",
    "explain_memory",
    "first",
    "join",
    "split",
]

BACKUP_FAILED: Final = "backup_failed"
BACKUP_HISTORY_LOST: Final = "backup_history_lost"
MEMORY_LOW: Final = "memory_low"
# An explanation may contain semicolons, so only one before the next name ends a problem.
_BOUNDARY: Final = re.compile(r"; (?=\w+_\w+(?::|;|$))")


def describe(name: str, explanation: str) -> str:
    """Return `name: explanation`, the text of one problem.

    `name` must contain an underscore, since `split` recognizes the start of a problem by it.
    """
    return f"{name}: {explanation}"


def join(problems: Iterable[str | None]) -> str:
    """Return the texts or bare names of problems as one value for the field `reason`.

    None and empty strings are skipped. Without any problem, the result is empty.
    """
    return "; ".join(filter(None, problems))


def split(reason: str) -> dict[str, str]:
    """Map the name of each problem in `reason` to its text `name: explanation`, in order."""
    problems = [] if reason in {"", "none"} else _BOUNDARY.split(reason)
    return {problem.partition(":")[0]: problem for problem in problems}


def first(reason: str) -> tuple[str, str]:
    """Return the name of the first problem, and all text after it, with any further problems."""
    name = next(iter(split(reason)), "")
    return name, reason.removeprefix(name).lstrip(":; ") if name else ""


def explain_memory(held_bytes: int, limit_bytes: int) -> str:
    """Return the explanation of the problem `MEMORY_LOW`: the server is near its memory limit.

    `held_bytes` is the memory that the server's process uses, and `limit_bytes` is that limit.
    """
    return (
        f"the process holds {held_bytes} of {limit_bytes} bytes; at the limit no key is added; "
        "remove keys, or raise --max-memory-bytes"
    )
