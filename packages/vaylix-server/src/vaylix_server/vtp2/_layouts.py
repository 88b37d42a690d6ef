"""How the native decoder translates its commands, derived from the records of protocol and log.

The native path gets no further commands. The Python decoder takes all others, and each ATOMIC or
transaction that contains one of them.
"""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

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


def _steps(kind: type[vtp.Command]) -> bytes:
    steps, fields = "", []
    for name, field in zip(kind.__struct_fields__, kind.spec.layout, strict=True):
        fields.append(f"{name}: {field.name}")
        if step := _STEPS.get(", ".join(fields)):
            steps, fields = steps + step, []
    assert not fields, "each field has a step"
    return steps.encode()


def _layout(kind: type[vtp.Command], *, is_part: bool) -> Layout:
    logged_as, steps = getattr(log, kind.__name__), _steps(kind)
    assert len(steps) == len(logged_as.__struct_fields__)
    operation = OPERATIONS[logged_as]
    traits = (
        Trait.WRITES * (operation.writes is True)
        | Trait.RETURNS_DATA * (operation.returns.data is True)
        | Trait.IS_QUEUEABLE * kind.spec.queueable
        | Trait.IS_PART * is_part
    )
    return Layout(kind.opcode, logged_as.__struct_config__.tag, traits, steps)


_PARTS: Final[tuple[type[vtp.Command], ...]] = (
    *(vtp.Get, vtp.GetDel, vtp.GetEx, vtp.MGet, vtp.Exists, vtp.Ttl),
    *(vtp.Set, vtp.SetNx, vtp.MSet, vtp.Del, vtp.Rename, vtp.RenameNx),
    *(vtp.Incr, vtp.Decr, vtp.Add, vtp.Expire, vtp.Persist),
)
LAYOUTS: Final = tuple(
    _layout(kind, is_part=kind in _PARTS) for kind in (*_PARTS, vtp.Read, vtp.Atomic)
)
