"""The largest keys, values and batches that a request may have."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vaylix_server.settings import Settings

__all__ = ["Limits"]


@dataclass(frozen=True, slots=True)
class Limits:
    """The largest sizes and numbers that a request may have."""

    key_bytes_max: int
    value_bytes_max: int
    batch_keys_max: int
    atomic_commands_max: int

    @classmethod
    def of(cls, settings: Settings) -> Limits:
        """Return the limits of the settings."""
        return cls(
            settings.max_key_bytes,
            settings.max_value_bytes,
            settings.max_keys_per_batch,
            settings.max_transaction_queue_len,
        )
