"""Keys as hexadecimal digits: those of the storage, of the audit log and of the backup."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_storage._text import as_utf8
from vaylix_storage.format._segment_format import KEY_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable

# The digits, in UTF-16 at most, and some white space.
_FILE_BYTES_MAX: Final = 1024


def key_of_file(read: Callable[[int], bytes]) -> bytes | None:
    """Return the key of a key file, or None. `read` gives up to so many of its first bytes."""
    try:
        return key_of_text(as_utf8(read(_FILE_BYTES_MAX)).decode())
    except UnicodeDecodeError:
        return None


def key_of_text(text: str) -> bytes | None:
    """Return the key that 64 hexadecimal digits spell; None for any other text."""
    try:
        key = bytes.fromhex(text.strip())
    except ValueError:
        return None
    return key if len(key) == KEY_BYTES else None
