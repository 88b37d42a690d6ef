"""The sources of scripts by their SHA-1, on this node and until it stops."""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from typing import Final

SCRIPTS_MAX: Final = 10_000
BYTES_MAX: Final = 16 * 1024**2


def digest_of(source: bytes) -> bytes:
    """Return the name of a script: its SHA-1 in small hexadecimal digits."""
    return hashlib.sha1(source, usedforsecurity=False).hexdigest().encode()


class ScriptCache:
    """Drops what was used least recently; a client then gets NOSCRIPT and sends it again."""

    def __init__(self) -> None:
        self._sources: OrderedDict[bytes, bytes] = OrderedDict()
        self._bytes = 0

    def get(self, digest: bytes) -> bytes | None:
        """Return a source, which counts as a use."""
        source = self._sources.get(digest)
        if source is not None:
            self._sources.move_to_end(digest)
        return source

    def add(self, digest: bytes, source: bytes) -> None:
        """Keep a source. The first of a digest stays, so that a collision cannot replace it."""
        if self.get(digest) is not None:
            return
        self._sources[digest] = source
        self._bytes += len(source)
        while len(self._sources) > SCRIPTS_MAX or self._bytes > BYTES_MAX:
            self._bytes -= len(self._sources.popitem(last=False)[1])

    def discard(self, digest: bytes) -> None:
        """Forget a script, if it is there."""
        self._bytes -= len(self._sources.pop(digest, b""))

    def clear(self) -> None:
        """Forget all scripts."""
        self._sources.clear()
        self._bytes = 0
