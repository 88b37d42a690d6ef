"""What a restore or an export asks of a backup, and the error if the backup cannot deliver it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_storage.errors import StorageError


# For each database. Each needs a plan over all chains, and there can be thousands of gaps.
ALTERNATIVES_MAX: Final = 40


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """The state at `time_ms` or the newest one, and with `since_ms` each change that led to it."""

    database: str | None = None
    chain: str | None = None
    time_ms: int | None = None
    since_ms: int | None = None
    # False accepts a newest state that may lack writes, and a suspect base of a named chain.
    is_strict: bool = True
    # Only in an alternative: the database that must be the one in use for it to be right.
    in_use: str | None = None

    def ending_at(self, time_ms: int) -> list[Request]:
        """Return what is left of it if the backup lacks the changes after a time.

        The keys that were removed later are still in the state of that time.
        """
        shorter = replace(self, time_ms=time_ms)
        return [shorter] if self.since_ms is None else [replace(shorter, since_ms=None), shorter]


class UnmetError(Exception):
    """A request cannot be met. `alternatives` give all that exists, the latest changes first."""

    def __init__(self, cause: StorageError, alternatives: Iterable[Request] = ()) -> None:
        super().__init__(cause.reason)
        self.cause, self.alternatives = cause, alternatives
