"""Carries the `Genesis` of a database from chain to chain, so that it outlasts retention.

Only the first node of a cluster knows where its data come from. Before a node prunes, it reads the
last head of each chain that is new to it. Its own pieces then repeat what these heads say.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from vaylix_server.backups.continuous.files import DamagedFileError, Genesis, StoreError

if TYPE_CHECKING:
    from vaylix_server.backups.continuous.files import BackupFiles
    from vaylix_server.backups.continuous.upload.retention import Survey


class Inheritance:
    """What one process has read. One thread at a time may call `read`, and any `added_to`."""

    def __init__(self, files: BackupFiles) -> None:
        self._files = files
        self._known: Genesis | None = None
        self._read: set[str] = set()

    def read(self, found: Survey) -> None:
        """Read the new chains of a survey; blocks. The next call tries again those that fail."""
        self._read &= found.chains.keys()
        for name in sorted(found.chains.keys() - self._read):
            chain = found.chains[name]
            if (piece := chain.last_piece) is None:
                continue
            with suppress(DamagedFileError, StoreError):
                genesis = self._files.head(piece, chain.last_piece_bytes).genesis
                genesis = replace(genesis, begun_ms=genesis.begun_ms or chain.first.time_ms)
                # Older releases record no time of a write, but the chain had begun by then.
                is_undated = not genesis.written_ms and piece.last_index > genesis.first_index
                written_ms = chain.first.time_ms if is_undated else 0
                self._known = (self._known or genesis).inheriting(genesis, written_ms)
                self._read.add(name)

    def added_to(self, genesis: Genesis, written_ms: int) -> Genesis:
        """Return the genesis of a chain with all that was read, and the time of a write or 0."""
        return genesis.inheriting(self._known or genesis, written_ms)
