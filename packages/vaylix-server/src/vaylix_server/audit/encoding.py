"""Encodes and hashes audit events on a thread without starving the event loop of the GIL.

`hashlib` holds the GIL for inputs as short as a line, so the thread sleeps after every few events.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from vaylix_audit import Occurrence, chain_occurrences

if TYPE_CHECKING:
    from collections.abc import Iterator

# This many events hold the GIL for about 20 us.
_EVENTS_PER_PAUSE: Final = 8
_PAUSE_SECONDS: Final = 0.0003


def chain(
    occurrences: list[Occurrence], sequence: int, event_hash: str, *, yield_seconds: float
) -> tuple[bytes, int, str]:
    """Like `chain_occurrences`, but yield to the event loop for the first `yield_seconds`."""
    paced = _with_pauses(occurrences, time.monotonic() + yield_seconds)
    return chain_occurrences(paced, sequence, event_hash)


def _with_pauses(occurrences: list[Occurrence], deadline: float) -> Iterator[Occurrence]:
    for start in range(0, len(occurrences), _EVENTS_PER_PAUSE):
        if start and time.monotonic() < deadline:
            time.sleep(_PAUSE_SECONDS)
        yield from occurrences[start : start + _EVENTS_PER_PAUSE]
