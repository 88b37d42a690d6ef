"""Random bytes and keys that are the same in every run."""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING

from vaylix_storage.keys._keyring import KEY_ID_BYTES, Keyring

if TYPE_CHECKING:
    from collections.abc import Callable


def counting_random_bytes(seed: int = 0) -> Callable[[int], bytes]:
    """Return a source of bytes that look random and are the same in every run.

    The source takes the number of bytes, from 1 to 64.
    """
    counter = seed << 32

    def random_bytes(size: int) -> bytes:
        nonlocal counter
        counter += 1
        assert size <= 64
        return blake2b(counter.to_bytes(8, "big"), digest_size=size).digest()

    return random_bytes


def fixed_keyring() -> Keyring:
    """Return a `Keyring` for tests, whose only encryption key is a constant. It needs no file."""
    key_id = b"k" * KEY_ID_BYTES
    return Keyring(key_id, {key_id: b"s" * 32})
