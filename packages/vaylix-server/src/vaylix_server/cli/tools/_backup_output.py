"""What the commands of `vaylix backup` print."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from vaylix_protocol import internal
from vaylix_protocol.reach import describe_reach
from vaylix_protocol.times import time_text
from vaylix_server.cli.tools._common import emit, now_ms

if TYPE_CHECKING:
    from vaylix_server.backups.continuous.recovery.restore import Restored
    from vaylix_server.backups.continuous.undo.deletions import Deletion


def erase_progress() -> None:
    """Erase a progress bar on the terminal, also that of an import in the same pipe."""
    if sys.stderr.isatty():
        internal.draw_progress("\r\x1b[K")


def say(line: str) -> None:
    """Print a line on standard error, in place of a progress bar."""
    erase_progress()
    internal.say(line)


def note(text: str) -> None:
    """Print a remark on standard error."""
    say(f"note: {text}")


def show_state(restored: Restored) -> None:
    """Print where a state comes from, and its size."""
    machine = restored.machine
    show_reach(restored)
    emit(f"database={restored.database.name}")
    emit(f"chain={restored.chain}")
    emit(f"time={time_text(restored.time_ms)}")
    emit(f"sequence={machine.last_applied}")
    emit(f"keys={machine.keyspace.key_count(max(now_ms(), machine.last_timestamp_ms))}")
    emit(f"users={len(machine.access.users)}")


def note_damage(restored: Restored) -> None:
    """Name the damaged files that the state did not need."""
    for error in restored.damage:
        note(f"other files replaced {error.path}: {error.reason}")


def show_reach(restored: Restored) -> None:
    """Say up to which time a state reaches, and warn if its node had diverged."""
    say(describe_reach(restored.time_ms))
    if restored.is_suspect:
        say("warning: the node of this chain had diverged; the data may be wrong")


def warn_if_within(deletion: Deletion | None) -> None:
    """Warn if the chosen time has interrupted a deletion of many keys."""
    if deletion is not None:
        say(
            "warning: this time is in the middle of a deletion, which had removed "
            f"{keys_text(deletion.key_count)} by then; {state_before(deletion.first_ms)}"
        )


def state_before(time_ms: int) -> str:
    """Return the hint at the state before a time."""
    return f"the state before is --to-time {time_text(time_ms - 1)}"


def keys_text(count: int) -> str:
    """Return a number of keys with its noun."""
    return "1 key" if count == 1 else f"{count} keys"
