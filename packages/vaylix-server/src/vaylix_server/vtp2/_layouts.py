"""How the native decoder translates each command, derived from the records of protocol and log."""

from __future__ import annotations

import enum
from typing import Final, NamedTuple, get_args

import vaylix_protocol as vtp
from vaylix_storage import commands as log
from vaylix_storage.operations import OPERATIONS

# The fields of a request, and the step of `_requests.h` that makes one field of the log of them.
_STEPS: Final = {
    "key: key16": "k",
    "source: key16": "k",
    "destination: key32": "d",
    "value: value": "v",
    "keys: keys": "K",
    "pairs: pairs": "P",
    "seconds: u64": "s",
    "delta: i64": "i",
    "ttl_ms: optional u64": "t",
    "condition: condition, expiration: expiration, keep_ttl: bool, return_previous: bool, "
    "if_version: version": "O",
    # Either makes GETEX a write.
    "expiration: expiration": "e",
    "persist: bool": "p",
    "guards: repeated guard": "G",
    "commands: repeated command on named keys": "C",
    # Must be absent: its digest needs the user.
    "once: optional Once": "n",
}


class Trait(enum.IntFlag):
    """What holds for every request of a command. Steps add what depends on the operands."""

    WRITES = 1
    RETURNS_DATA = 2
    IS_QUEUEABLE = 4
    IS_PART = 8


class Layout(NamedTuple):
    """A command that the decoder takes."""

    opcode: vtp.Opcode
    tag: int
    traits: int
    steps: bytes


def _steps(kind: type[vtp.Command]) -> bytes | None:
    """Return the steps for the fields of a command; None if one of them has no step."""
    steps, fields = "", []
    for name, field in zip(kind.__struct_fields__, kind.spec.layout, strict=True):
        fields.append(f"{name}: {field.name}")
        if step := _STEPS.get(", ".join(fields)):
            steps, fields = steps + step, []
    return None if fields else steps.encode()


def _layout(kind: type[vtp.Command], *, is_part: bool) -> Layout | None:
    logged_as, steps = getattr(log, kind.__name__, None), _steps(kind)
    if logged_as is None or steps is None:
        return None
    assert len(steps) == len(logged_as.__struct_fields__)
    operation = OPERATIONS[logged_as]
    traits = (
        Trait.WRITES * (operation.writes is True)
        | Trait.RETURNS_DATA * (operation.returns.data is True)
        | Trait.IS_QUEUEABLE * kind.spec.queueable
        | Trait.IS_PART * is_part
    )
    return Layout(kind.opcode, logged_as.__struct_config__.tag, traits, steps)


_PARTS: Final = [kind for kind in get_args(vtp.AtomicPart) if kind is not vtp.ExpireMs]
# A new command with a field that has no step is left to the Python decoder.
LAYOUTS: Final = tuple(
    layout
    for kind in (*_PARTS, vtp.Read, vtp.Atomic)
    if (layout := _layout(kind, is_part=kind in _PARTS)) is not None
)
