"""The key that signs the checkpoints of the audit log."""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Final

from vaylix_audit import KEY_BYTES
from vaylix_server.errors import StartupError
from vaylix_storage import RealVfs, replace_file_durably
from vaylix_storage.internal import key_of_file

if TYPE_CHECKING:
    from pathlib import Path


KEY_NAME: Final = "audit.key"


def signing_key(path: Path, *, create: bool = True) -> bytes:
    """Return the key in a file of 64 hexadecimal digits; create it if missing and `create`.

    Raises `StartupError` for any other content, OSError.
    """
    try:
        with path.open("rb") as stream:
            key = key_of_file(stream.read)
    except FileNotFoundError:
        if not create:
            raise
        return _create(path)
    if key is None:
        raise StartupError(
            "SRV-028",
            "Audit Chain Verification Failure",
            f"{path} is not the key that signs the audit log: it needs {2 * KEY_BYTES} "
            f"hexadecimal digits",
            "restore the file, or move the key, the log, its checkpoints and its rotated files "
            "away to begin a new one",
        )
    return key


def _create(path: Path) -> bytes:
    """Make the key, durably: a checkpoint must never outlive it."""
    key = secrets.token_bytes(KEY_BYTES)
    replace_file_durably(RealVfs(), path, key.hex().encode() + b"\n")
    return key
