"""Replies that list as many entries as a frame can carry."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp

if TYPE_CHECKING:
    from collections.abc import Iterable


# Half of the largest frame, so that the rest of the reply fits, too.
LISTED_BYTES_MAX: Final = vtp.FRAME_BYTES_MAX // 2


def bounded_entries(pairs: Iterable[tuple[bytes, bytes]]) -> vtp.Entries:
    """Return as many pairs as a reply can carry."""
    listed: list[tuple[bytes, bytes]] = []
    listed_bytes = 0
    for name, text in pairs:
        listed_bytes += len(name) + len(text)
        if listed_bytes > LISTED_BYTES_MAX:
            break
        listed.append((name, text))
    return vtp.Entries(tuple(listed))
