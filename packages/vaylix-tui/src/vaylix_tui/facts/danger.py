"""Which confirmation a command needs, the same for keys, palette and command line.

A read needs none, and a reversible change needs `y`. Any other change needs a typed name: that of
the node, key or user, or that of the context if the command has no single subject.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import vaylix_protocol as vtp


@dataclass(frozen=True, slots=True)
class Consent:
    """`word` is what has to be typed; without one `y` is enough."""

    is_needed: bool
    word: str | None = None


# Changes that any node makes for itself. Only the leader accepts the others.
LOCAL: Final = frozenset(
    kind
    for kind in vtp.COMMAND_TYPES.values()
    if kind.spec.change is not None and kind.spec.change.target is vtp.Target.NODE
)


def consent_for(
    command: vtp.Command, *, reads_only: bool, node: str, context: str, is_critical: bool
) -> Consent:
    """Return the consent that `command` needs at `node`.

    In a critical context the word begins with the name of the context, so that it proves the
    cluster.
    """
    change = command.spec.change
    if reads_only or change is None:
        return Consent(is_needed=False)
    is_new = isinstance(command, vtp.Set) and command.condition is vtp.SetCondition.NX
    if is_new or change.reversible:
        return Consent(is_needed=True)
    if change.subject is not None:
        name = _as_name(getattr(command, change.subject))
    else:
        name = node if change.target is vtp.Target.NODE else ""
    return typed_consent(name, context=context, is_critical=is_critical)


def typed_consent(name: str, *, context: str, is_critical: bool) -> Consent:
    """Return the consent to a change of what has this name, which may be empty."""
    # A name that cannot be typed proves nothing.
    if not name.isprintable() or name != name.strip():
        name = ""
    if not name:
        return Consent(is_needed=True, word=context)
    return Consent(is_needed=True, word=f"{context}/{name}" if is_critical else name)


def _as_name(subject: object) -> str:
    """Return the subject of a command as text; several keys have no name."""
    if isinstance(subject, tuple):
        return _as_name(subject[0]) if len(subject) == 1 else ""
    return subject.decode(errors="replace") if isinstance(subject, bytes) else str(subject)
