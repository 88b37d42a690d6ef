"""Cluster maintenance as it stands in the log and in snapshots.

Admission refuses writes while it is on. A write that was admitted earlier and logged later, as by a
new leader that had not applied the entry yet, is refused when it is applied. So no write takes
effect between the entries that begin and end it.
"""

from __future__ import annotations

from typing import Final

import msgspec

# The state machine version that has this entry.
MAINTENANCE_VERSION: Final = 4


class SetMaintenance(msgspec.Struct, frozen=True, array_like=True):
    """The payload of a MAINTENANCE batch: begin or end cluster maintenance."""

    # An `access.Principal`, whose rights are checked again when the entry is applied.
    principal: str | None
    enabled: bool
    reason: str


_DECODE_MAINTENANCE: Final = msgspec.msgpack.Decoder(SetMaintenance).decode


def encode_maintenance(change: SetMaintenance) -> bytes:
    """Encode the payload of a MAINTENANCE batch."""
    return msgspec.msgpack.encode(change)


def decode_maintenance(payload: bytes) -> SetMaintenance:
    """Decode it; raises `msgspec.DecodeError` on anything else."""
    return _DECODE_MAINTENANCE(payload)
