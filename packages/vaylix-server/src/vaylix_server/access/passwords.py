"""Argon2id password hashes as PHC strings.

Both functions take about 30 ms of one core and must run on a thread of their own, never on the
event loop.
"""

from __future__ import annotations

import secrets
import string

from cryptography.exceptions import InvalidKey
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

# User name and password together. A login has to carry them, and frames are small until then.
CREDENTIALS_BYTES_MAX = 16 * 1024
_SALT_BYTES = 16
_TAG_BYTES = 32
_ITERATIONS = 2
_PASSWORD_BYTES_MIN = 12
POLICY = f"it needs at least {_PASSWORD_BYTES_MIN} bytes, with an ASCII letter and a digit"
_LANES = 1
_MEMORY_KIB = 19_456

# The hash of 32 random bytes that were thrown away, made with the parameters above. An unknown user
# is checked against it, so that its refusal takes as long as that of a known one.
DUMMY_HASH = (
    "$argon2id$v=19$m=19456,t=2,p=1$MNoMjyIYAiPfwpZRO0iu8Q"
    "$4xQiY76XMdeN2KhPlazOTLxQBFhicOjOYooUGCQrFl4"
)


def hash_password(password: str, *, salt: bytes | None = None) -> str:
    """Return the PHC string of `password`, salted afresh unless a 16-byte `salt` is given."""
    kdf = Argon2id(
        salt=salt if salt is not None else secrets.token_bytes(_SALT_BYTES),
        length=_TAG_BYTES,
        iterations=_ITERATIONS,
        lanes=_LANES,
        memory_cost=_MEMORY_KIB,
    )
    return kdf.derive_phc_encoded(password.encode())


def verify_password(password: str, phc: str) -> bool:
    """Compare in constant time, with the parameters found in `phc`; a broken `phc` is no match."""
    try:
        Argon2id.verify_phc_encoded(password.encode(), phc)
    except (InvalidKey, ValueError):
        return False
    return True


def is_acceptable(password: str) -> bool:
    """Return whether users may choose `password`: 12 bytes or more, with a letter and a digit."""
    return (
        len(password.encode()) >= _PASSWORD_BYTES_MIN
        and any(character in string.ascii_letters for character in password)
        and any(character in string.digits for character in password)
    )
