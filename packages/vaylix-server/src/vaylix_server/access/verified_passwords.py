"""Passwords that Argon2 has verified, as keyed hashes in memory: later logins skip the 30 ms."""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections import OrderedDict
from typing import Final

PASSWORDS_MAX: Final = 10_000


class VerifiedPasswords:
    """The passwords that were used last, by their stored hashes.

    The stored hash is part of what is hashed, so equal passwords of two users look different. The
    key never leaves the process.
    """

    def __init__(self, passwords_max: int = PASSWORDS_MAX) -> None:
        self._key = secrets.token_bytes(32)
        self._passwords_max = passwords_max
        self._digests: OrderedDict[str, bytes] = OrderedDict()

    def remember(self, password: str, phc: str) -> None:
        """Record that `password` matches the stored hash `phc`."""
        self._digests[phc] = self.digest(password, phc)
        self._digests.move_to_end(phc)
        if len(self._digests) > self._passwords_max:
            self._digests.popitem(last=False)

    def matches(self, password: str, phc: str) -> bool:
        """Return whether that was recorded; it takes as long for a hash without an entry."""
        if not hmac.compare_digest(self._digests.get(phc, b""), self.digest(password, phc)):
            return False
        self._digests.move_to_end(phc)
        return True

    def digest(self, password: str, phc: str) -> bytes:
        """Return a keyed hash that is equal only for the same password and stored hash."""
        text = f"{len(phc)}:{phc}{password}"
        return hashlib.blake2b(text.encode(), key=self._key, digest_size=32).digest()
