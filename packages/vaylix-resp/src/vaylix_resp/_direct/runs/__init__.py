"""The native path, which is optional: consecutive frequent commands as one `RequestRun`.

`_wire/parser.py` and `translation.py` are the reference; they also get all that is not taken here.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from vaylix_storage import encoded

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_resp._direct.outstanding import Outstanding
    from vaylix_resp._direct.runs._native import Decoder
    from vaylix_server.wire_protocols import CodecEvent

__all__ = ["new_decoder"]

_decoder_class: type[Decoder] | None = None
# Without the native executor, which VAYLIX_PURE turns off, the server takes every run apart.
if encoded.IS_NATIVE:
    with contextlib.suppress(ImportError):
        from vaylix_resp._direct.runs._native import Decoder as _decoder_class  # noqa: N813


def new_decoder(
    outstanding: Outstanding,
    reroute: Callable[[int, bytes], list[CodecEvent]],
    message_bytes_max: int,
) -> Decoder | None:
    """Return the decoder for a connection; None without the native modules."""
    if _decoder_class is None:
        return None
    return _decoder_class(outstanding, reroute, message_bytes_max)
