"""Decoder limits, which senders must observe too."""

from __future__ import annotations

from typing import Final

# Batches in one append.
BATCHES_MAX: Final = 65_536
# The data of one chunk of a snapshot.
CHUNK_BYTES_MAX: Final = 16 * 1024 * 1024
# The entries of one batch, and its kind.
COUNT_MAX: Final = 2**32 - 1
KIND_MAX: Final = 255
# An index, a term, a round or a time.
NUMBER_MAX: Final = 2**63 - 1
# The name of a node or of a group, in UTF-8: the size of a vote on disk.
NAME_BYTES_MAX: Final = 255
# The payload of one batch.
PAYLOAD_BYTES_MAX: Final = 16 * 1024 * 1024
# A state machine version: four bytes in its entry.
SEMANTICS_VERSION_MAX: Final = 2**32 - 1
