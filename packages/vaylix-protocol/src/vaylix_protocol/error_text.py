"""Errors as people read them.

The *catalogue* is `ErrorCode`, which has a name and a message for each code. Many messages begin by
restating the name of their code: `Filesystem I/O Failure: filesystem I/O failed: ...`. Replies keep
these words, since programs may compare them.
"""

from __future__ import annotations

import re
from typing import Final

from vaylix_protocol.errors import ErrorCode, ProtocolError

_LAYER: Final = re.compile(r"(?:engine|transport) failure: ")
_FILLERS: Final = frozenset(("fail", "erro"))
# With more words of its own, the opening of a message says something that the name does not.
_OTHER_WORDS_MAX: Final = 2
_CODES: Final = {error_code.code: error_code for error_code in ErrorCode}


def describe_error(code: str, name: str, message: str) -> str:
    """Return `[CODE] Name: message`, without an opening of `message` that restates the name.

    The opening is the text before the first colon, or the second if the message begins with
    `engine failure:` or `transport failure:`. It is dropped only if it comes from the catalogue.
    """
    known = _CODES.get(code)
    layer = found[0] if (found := _LAYER.match(message)) else ""
    opening, _, rest = message.removeprefix(layer).partition(": ")
    if known is not None and opening == known.template.partition(": ")[0]:
        named, said = _stems(name), _stems(opening)
        if named <= said | _stems(layer) and len(said - named) <= _OTHER_WORDS_MAX:
            message = rest
    return f"[{code}] {name}: {message}" if message else f"[{code}] {name}"


def describe_exception(error: ProtocolError) -> str:
    """Return `describe_error` of an exception of this package."""
    return describe_error(error.error_code.code, error.error_code.title, error.message)


def _stems(text: str) -> set[str]:
    return {word[:4] for word in text.lower().split()} - _FILLERS
