"""Decoder limits, which senders must observe too."""

from __future__ import annotations

__all__ = [
    "BATCHES_MAX",
    "CHUNK_BYTES_MAX",
    "NAME_BYTES_MAX",
    "PAYLOAD_BYTES_MAX",
    "SEMANTICS_VERSION_MAX",
]

# Batches in one append.
BATCHES_MAX = 65_536
# The data of one chunk of a snapshot.
CHUNK_BYTES_MAX = 16 * 1024 * 1024
# The name of a node or of a group, in UTF-8: the size of a vote on disk.
NAME_BYTES_MAX = 255
# The payload of one batch.
PAYLOAD_BYTES_MAX = 16 * 1024 * 1024
# A state machine version: four bytes in its entry.
SEMANTICS_VERSION_MAX = 2**32 - 1
