"""Encodes and hashes audit events on a thread, and leaves the interpreter to the event loop.

The native module needs no interpreter for it. Like that of `plain_requests` it is optional, and
`VAYLIX_PURE=1` leaves it out. The Python form pauses after every few events instead.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_audit import Occurrence, chain_occurrences

if TYPE_CHECKING:
    from collections.abc import Iterator

__all__ = ["chain"]

# So many events keep the interpreter for some 20 us.
_EVENTS_A_TURN: Final = 8
_PAUSE_SECONDS: Final = 0.0003


def chain(
    occurrences: list[Occurrence], sequence: int, event_hash: str, *, patience: float
) -> tuple[bytes, int, str]:
    """Do what `chain_occurrences` does. For `patience` seconds requests go first."""
    paced = _with_pauses(occurrences, time.monotonic() + patience)
    return chain_occurrences(paced, sequence, event_hash)


def _with_pauses(occurrences: list[Occurrence], deadline: float) -> Iterator[Occurrence]:
    for start in range(0, len(occurrences), _EVENTS_A_TURN):
        if start and time.monotonic() < deadline:
            time.sleep(_PAUSE_SECONDS)
        yield from occurrences[start : start + _EVENTS_A_TURN]


if not TYPE_CHECKING and os.environ.get("VAYLIX_PURE", "") in ("", "0"):
    with suppress(ImportError):
        from vaylix_server.audit._native import chain
