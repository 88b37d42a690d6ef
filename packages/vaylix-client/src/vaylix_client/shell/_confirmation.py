"""The questions at the prompt before a command destroys all keys, or stops all writes. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_protocol import Clear, Restore, RestoreFrom

if TYPE_CHECKING:
    from vaylix_protocol import Command


def destroys_all_keys(command: Command) -> bool:
    """Whether a person has to confirm the command."""
    return isinstance(command, Clear | Restore | RestoreFrom)


def question(
    command: Command, server: str, key_count: int | None, *, is_queued: bool, has_engine: bool
) -> str:
    """Return what the command would destroy, and the question; `None` is an unknown count."""
    keys = {None: "ALL keys", 1: "the 1 key"}.get(key_count) or f"all {key_count:,} keys"
    when = "At EXEC this" if is_queued else "This"
    unknown = " (they cannot be counted here)" if key_count is None and not has_engine else ""
    others = "This affects all servers of its database.\n" if has_engine else ""
    if isinstance(command, Clear):
        effect = f"deletes {keys} of {server}{unknown}. Ctrl-L clears the screen."
    else:
        effect = f"replaces {keys} of {server}{unknown} by those of the dump."
    return f"{when} {effect}\n{others}Go on? [y/N] "


def prefix_effect(prefix: str, server: str, key_count: int) -> str:
    """Return what `del --prefix` would destroy."""
    keys = "1 key" if key_count == 1 else f"{key_count:,} keys"
    return f"deletes {keys} of {server} with the prefix {prefix!r}"


def maintenance_question(leader: str) -> str:
    """Return the question before the maintenance of a leader."""
    return (
        f"{leader} leads: its maintenance stops the writes of the whole cluster.\n"
        'To hand over first, run "promote follower" at another voter.\nGo on? [y/N] '
    )


def maintenance_hint(leader: str) -> str:
    """Return the warning for a command that has run without a confirmation."""
    return (
        f"{leader} leads, so the whole cluster refuses writes now; "
        'to hand over, run "promote follower" at another voter'
    )


def scope_hint(node: str, *, is_on: bool, is_member: bool) -> str:
    """Return the note that `maintenance on` or `off` has applied to one node."""
    word = "on" if is_on else "off"
    others = f'; for the whole cluster, run "cluster maintenance {word}"' if is_member else ""
    return f'"maintenance {word}" applied only to the node {node}{others}'
