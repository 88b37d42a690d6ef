"""Whether data commands run in native code, and what an operator reads if they do not."""

from __future__ import annotations

import os
from typing import Final

import vaylix_server.vtp2

# The codec is native only together with the executor.
IS_NATIVE: Final[bool] = vaylix_server.vtp2.IS_NATIVE


def explain_slowness() -> str:
    """Return cause and remedy, for a server without the native modules."""
    remedy = "install a C compiler and the headers of Python, then install the server again"
    if os.environ.get("VAYLIX_PURE", "") not in ("", "0"):
        remedy = "unset VAYLIX_PURE"
    return f"without the native modules this server is several times slower: {remedy}"
