"""Makes TLS contexts from PEM files, by the same rules on every version of Python.

vaylix-client and vaylix-node share no dependency, so each has a copy of this module.
"""

from __future__ import annotations

import re
import ssl
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable
    from os import PathLike


_BYTES_MAX: Final = 16 * 1024 * 1024
# OpenSSL says only "PEM lib" about these files, or skips a certificate in silence.
_FLAWS: Final = {
    rb"\A(\xff\xfe|\xfe\xff)|(?!\A)\xef\xbb\xbf-----BEGIN": (
        "has a byte order mark in line {}; save it as plain ASCII, without the mark"
    ),
    rb"-----END [A-Z0-9 ]{1,64}-----[ \t\r]*+[!-~]": (
        "goes on behind -----END ...----- in line {}, as when `cat` joins files without a last "
        "newline; add a line break there"
    ),
}


class PemFileError(OSError):
    """A PEM file is unusable. The message names file, cause and remedy."""


def verifying_context(authorities: str | PathLike[str] | None) -> ssl.SSLContext:
    """Return a client context that trusts these CAs, or those of the system. Raises OSError."""
    context = ssl.create_default_context(cafile=checked_pem(authorities) if authorities else None)
    # Python sets both flags from 3.13 on. The first refuses a CA without keyUsage, which
    # `openssl req -x509` makes. The second accepts an intermediate CA without its root.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def load_chain(
    context: ssl.SSLContext,
    certificate: str | PathLike[str],
    key: str | PathLike[str] | None,
    password: Callable[[], str] | str | None = "",
) -> None:
    """Load a certificate chain and its key, by default from the same file. Raises OSError.

    If `password` is None, OpenSSL asks at the terminal for that of an encrypted key.
    """
    context.load_cert_chain(checked_pem(certificate), checked_pem(key) if key else None, password)


def checked_pem(name: str | PathLike[str]) -> Path:
    """Return the path of a PEM file, unless it has a known flaw. Raises OSError."""
    # A pipe can be read only once.
    if (path := Path(name)).is_fifo():
        return path
    with path.open("rb") as file:
        data = file.read(_BYTES_MAX + 1)
    if len(data) > _BYTES_MAX:
        raise PemFileError(f"{path} is larger than {_BYTES_MAX >> 20} MiB; check the path")
    for pattern, flaw in _FLAWS.items():
        if found := re.search(pattern, data):
            line = data.count(b"\n", 0, found.start()) + 1
            raise PemFileError(f"{path} {flaw.format(line)}")
    return path
