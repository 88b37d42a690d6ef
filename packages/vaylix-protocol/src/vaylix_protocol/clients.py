"""How SHOW CLIENTS and SHOW SLOW describe a client."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import quote

NAME_LENGTH_MAX: Final = 1024
_UNLISTED: Final = re.compile(r"[^!-~]+")


def listed_name(name: str) -> str:
    """Return a client's name as one word of printable ASCII; other characters are percent-encoded.

    The result is cut to `NAME_LENGTH_MAX` characters.
    """
    word = _UNLISTED.sub(lambda run: quote(run[0], errors="replace"), name[:NAME_LENGTH_MAX])
    return word[:NAME_LENGTH_MAX]


def client_fields(text: str) -> dict[str, str]:
    """Parse the text `user=... address=... ...` that describes one client into its fields.

    Only the first field, the name of the user, can hold spaces.
    """
    user, separator, rest = text.rpartition(" address=")
    pairs = (part.partition("=") for part in (separator + rest).split(" "))
    return {"user": user.removeprefix("user=")} | {key: value for key, sign, value in pairs if sign}
