"""The lock delay after a step of the clock.

A step can pass the end of a session and of its lock delay at once, while the holder still works.
`K␛lock` has then expired, so the delay counts from the step, by what is left:

- With the behavior `release`, `K␛meta` is left. It has the holder's delay.
- With the behavior `delete`, nothing is left. So after a step any absent key is delayed, by the
  delay of the session that asks for it. A start is exempt: it would delay every new lock.
"""

from __future__ import annotations

from typing import NamedTuple

from vaylix_consul._core.entries import DELAY_MS_MAX, META, DelayMs, Entry, Items, Meta, decoded


class ClockStep(NamedTuple):
    """The time of the server just after a step, or at its start."""

    time_ms: int
    is_start: bool


class HeldMeta(Meta, frozen=True, array_like=True, gc=False):
    """The `Meta` of a key whose holder can expire, with its delay and the time of the write."""

    delay_ms: DelayMs
    written_ms: int


def meta_for(entry: Entry, now_ms: int) -> Meta:
    """Return what to store in `K␛meta`."""
    if entry.session and entry.held_until_ms and entry.delay_ms:
        return HeldMeta(entry.flags, entry.lock_index, True, entry.delay_ms, now_ms)  # noqa: FBT003
    return Meta(entry.flags, entry.lock_index, bool(entry.session))


def is_delayed_by_step(
    entry: Entry, items: Items, own_delay_ms: int, step: ClockStep, now_ms: int
) -> bool:
    """Return whether the step may have ended a holder whose delay has not passed since."""
    passed_ms = max(0, now_ms - step.time_ms)
    if entry.session or passed_ms >= DELAY_MS_MAX:
        return False
    if entry.value is None:
        return not step.is_start and passed_ms < own_delay_ms
    meta = decoded(items.get(entry.key + META), HeldMeta)
    return meta is not None and meta.written_ms < step.time_ms and passed_ms < meta.delay_ms
