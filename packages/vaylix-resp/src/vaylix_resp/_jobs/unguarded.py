"""The last resort of a transaction whose guards are too many, or have failed.

Its direct commands then become commands of the ATOMIC, so that their keys are neither read nor
guarded. Without this, a transaction that cannot be one log command, as with WATCH or a data engine,
could depend on no more than `GUARDS_MAX` counters, and could starve on a busy one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_resp._direct.translation import direct_part
from vaylix_resp._jobs.job import Call

if TYPE_CHECKING:
    from vaylix_resp._direct.translation import DirectPart
    from vaylix_resp._jobs.job import Job


def unguarded_calls(jobs: list[Job], failed_keys: set[bytes]) -> dict[Call, DirectPart]:
    """Return the calls that the server can carry out, each as its part of the ATOMIC.

    They share no key with the other steps, so the order of the two kinds does not matter. Calls on
    `failed_keys` are none of them: a failing INCR would undo the whole ATOMIC.
    """
    parts: dict[Call, DirectPart] = {}
    keys = failed_keys.copy()
    for job in jobs:
        if job.has_script:
            return {}
        keys.update(job.watched)
        for call in [step for step in job.steps if isinstance(step, Call)]:
            if job.is_exec and (part := direct_part(call.arguments)) is not None:
                parts[call] = part
            else:
                keys.update(call.keys)
    for call in list(parts):
        if not keys.isdisjoint(call.keys):
            keys.update(call.keys)
            del parts[call]
    # Commands on several keys can form a chain, which is not worth following. Reads alone would
    # need an ATOMIC only for themselves.
    is_apart = all(keys.isdisjoint(call.keys) for call in parts)
    return parts if is_apart and any(call.command.is_write for call in parts) else {}
