"""The native path, which is optional: consecutive frequent commands as one `RequestRun`.

`_parser.py` and `_direct.py` are the reference; they also get all that is not taken here.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from vaylix_storage import encoded

if TYPE_CHECKING:
    from vaylix_resp._outstanding import Outstanding
    from vaylix_resp._runs._native import Decoder

_decoder_class: type[Decoder] | None = None
# Without the native executor, which VAYLIX_PURE turns off, the server takes every run apart.
if encoded.IS_NATIVE:
    with contextlib.suppress(ImportError):
        from vaylix_resp._runs._native import Decoder as _decoder_class  # noqa: N813


def new_decoder(outstanding: Outstanding, message_bytes_max: int) -> Decoder | None:
    """Return the decoder for a connection; None without the native modules."""
    return None if _decoder_class is None else _decoder_class(outstanding, message_bytes_max)
