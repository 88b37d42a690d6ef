"""Finds `AWS_*` variables with a line break, as a secret from `echo ... | base64` has.

They prevent no start, since a variable may be meant for another program.
"""

from __future__ import annotations

import os
from typing import Final

_PEM_VARIABLE: Final = "AWS_PROXY_CA_CERTIFICATE"


def with_variable_hint(error_text: str) -> str:
    """Add the names of such variables to an error, and never their values."""
    names = [
        name
        for name, value in sorted(os.environ.items())
        if name.startswith("AWS_") and name != _PEM_VARIABLE and not value.isprintable()
    ]
    if not names:
        return error_text
    return (
        f"{error_text}; remove the line break or control character from {', '.join(names)}, "
        "and start again"
    )
