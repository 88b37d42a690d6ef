"""Keeps a password or token that was sent as the user name out of logs."""

from __future__ import annotations

import hmac
import re
import secrets
from typing import TYPE_CHECKING, Final

from vaylix_server.access.passwords import is_acceptable

if TYPE_CHECKING:
    from collections.abc import Iterable


_TOKEN_CHARACTERS_MIN: Final = 16
_ALIAS: Final = re.compile("unknown-[0-9a-f]{8}")


class NameMask:
    """Replaces the names of unknown users. Short ones stay, since they reveal typing errors."""

    def __init__(self, configured_passwords: Iterable[str]) -> None:
        self._masks_all = False
        self.hide(configured_passwords)
        # Without a key, a reader of the log could test guesses offline.
        self._key = secrets.token_bytes(32)

    def hide(self, configured_passwords: Iterable[str]) -> None:
        """Also mask these, which need not meet the policy."""
        # Masking only an equal name would confirm a guess.
        self._masks_all |= not all(map(_may_be_secret, configured_passwords))

    def apply(self, name: str) -> str:
        """Return the name, or an alias that stays the same until the server stops."""
        if name and not _ALIAS.fullmatch(name) and (self._masks_all or _may_be_secret(name)):
            return "unknown-" + hmac.digest(self._key, name.encode(), "sha256")[:4].hex()
        return name


def _may_be_secret(text: str) -> bool:
    return len(text) >= _TOKEN_CHARACTERS_MIN or is_acceptable(text)
