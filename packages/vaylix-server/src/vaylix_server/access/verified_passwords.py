"""Passwords that Argon2 has verified, as keyed hashes in memory: later logins skip the 30 ms."""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections import OrderedDict
from typing import Final

USERS_MAX: Final = 10_000


class VerifiedPasswords:
    """One password for each of the users who logged in last.

    The stored hash is part of what is hashed, so an entry matches nothing once the password is set
    again or the user is created anew. The key never leaves the process.
    """

    def __init__(self, users_max: int = USERS_MAX) -> None:
        self._key = secrets.token_bytes(32)
        self._users_max = users_max
        self._digests: OrderedDict[str, bytes] = OrderedDict()

    def remember(self, username: str, password: str, phc: str) -> None:
        """Record that `password` matches the stored hash `phc`."""
        self._digests[username] = self.digest(password, phc)
        self._digests.move_to_end(username)
        if len(self._digests) > self._users_max:
            self._digests.popitem(last=False)

    def matches(self, username: str, password: str, phc: str) -> bool:
        """Return whether that was recorded; it takes as long for a user without an entry."""
        known = self._digests.get(username, b"")
        if not hmac.compare_digest(known, self.digest(password, phc)):
            return False
        self._digests.move_to_end(username)
        return True

    def digest(self, password: str, phc: str) -> bytes:
        """Return a keyed hash that is equal only for the same password and stored hash."""
        text = f"{len(phc)}:{phc}{password}"
        return hashlib.blake2b(text.encode(), key=self._key, digest_size=32).digest()
