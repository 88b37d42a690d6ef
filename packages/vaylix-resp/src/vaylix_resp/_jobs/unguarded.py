"""Lets direct commands be commands of the ATOMIC, so that their keys are neither read nor guarded.

Those of a pipeline then cause no conflict, as if they had come alone.

For a transaction that is a job of its own, this is the last resort when its guards are too many or
have failed. Without it, one with WATCH or on a data engine could depend on no more than
`GUARDS_MAX` counters, and could starve on a busy one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_resp._direct.translation import direct_part

if TYPE_CHECKING:
    from vaylix_resp._direct.translation import DirectPart
    from vaylix_resp._jobs.job import Call, Job


def unguarded_calls(
    jobs: list[Job], failed_keys: set[bytes], *, is_last_resort: bool
) -> dict[Call, DirectPart]:
    """Return the calls that the server can carry out, each as its part of the ATOMIC.

    They share no key with the other steps, so the order of the two kinds does not matter. Calls on
    `failed_keys` are none of them: a failing INCR would undo the whole ATOMIC.
    """
    candidates: list[Call] = []
    for job in jobs:
        if is_last_resort if job.is_exec else len(job.steps) > 1:
            candidates += [call for call in job.calls if _may_be_part(call)]
    if not candidates:
        return {}
    keys = failed_keys | _evaluated_keys(jobs, set(candidates))
    key_count = len(keys)
    parts: dict[Call, DirectPart] = {}
    for call in candidates:
        part = direct_part(call.arguments) if keys.isdisjoint(call.keys) else None
        if part is None:
            keys.update(call.keys)
        else:
            parts[call] = part
    # Usually all candidates are parts, or their keys were evaluated anyway.
    has_new_keys = len(keys) > key_count
    for call in list(parts) if has_new_keys else []:
        if not keys.isdisjoint(call.keys):
            keys.update(call.keys)
            del parts[call]
    # Commands on several keys can form a chain, which is not worth following. Reads alone would
    # need an ATOMIC only for themselves.
    is_apart = not has_new_keys or all(keys.isdisjoint(call.keys) for call in parts)
    return parts if is_apart and any(call.command.is_write for call in parts) else {}


def _may_be_part(call: Call) -> bool:
    return call.command.direct is not None and call.command.group != "hash"


def _evaluated_keys(jobs: list[Job], candidates: set[Call]) -> set[bytes]:
    keys: set[bytes] = set()
    for job in jobs:
        if job.watched:
            keys.update(job.watched)
        for script in job.scripts:
            for key in script.keys:
                keys.add(key)
        for call in job.calls:
            if call not in candidates:
                for key in call.keys:
                    keys.add(key)
    return keys
