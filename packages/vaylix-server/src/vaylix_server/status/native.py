"""Whether data commands run in native code, and what an operator reads if they do not."""

from __future__ import annotations

import os
from typing import Final

from vaylix_storage import encoded

__all__ = ["IS_NATIVE", "explain_slowness"]

IS_NATIVE: Final[bool] = encoded.IS_NATIVE


def explain_slowness() -> str:
    """Return cause and remedy, for a server without the native modules."""
    remedy = "install a C compiler and the headers of Python, then install the server again"
    if os.environ.get("VAYLIX_PURE", "") not in ("", "0"):
        remedy = "unset VAYLIX_PURE"
    return f"without the native modules this server is several times slower: {remedy}"
