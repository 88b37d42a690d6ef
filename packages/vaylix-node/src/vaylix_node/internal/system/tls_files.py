"""Makes TLS contexts from PEM files, by the same rules on every version of Python.

vaylix-client and vaylix-node share no dependency, so each has a copy of this module.
"""

from __future__ import annotations

import os
import re
import ssl
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


_BYTES_MAX: Final = 16 * 1024 * 1024
_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 - only the parent of a private directory
# The result of `cat` if the first file lacks its last newline. The second may begin with text.
_JOINED: Final = re.compile(rb"(-----END [A-Z0-9 ]+-----)[ \t\r]*(?=[!-~])")


class PemFileError(OSError):
    """A PEM file is too large. The message names file, cause and remedy."""


def verifying_context(authorities: str | os.PathLike[str] | None) -> ssl.SSLContext:
    """Return a client context that trusts these CAs, or those of the system. Raises OSError."""
    if authorities:
        with pem_file(authorities) as path:
            context = ssl.create_default_context(cafile=path)
    else:
        context = ssl.create_default_context()
    # Python sets both flags from 3.13 on. The first refuses a CA without keyUsage, which
    # `openssl req -x509` makes. The second accepts an intermediate CA without its root.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def load_chain(
    context: ssl.SSLContext,
    certificate: str | os.PathLike[str],
    key: str | os.PathLike[str] | None,
    password: Callable[[], str] | str | None = "",
) -> None:
    """Load a certificate chain and its key, by default from the same file. Raises OSError.

    If `password` is None, OpenSSL asks at the terminal for that of an encrypted key.
    """
    with pem_file(certificate) as chain_path, pem_file(key or certificate) as key_path:
        context.load_cert_chain(chain_path, key_path, password)


@contextmanager
def pem_file(name: str | os.PathLike[str]) -> Iterator[Path]:
    """Yield a path at which OpenSSL can read the PEM blocks of a file. Raises OSError."""
    path = Path(os.fsdecode(name))
    # A pipe can be read only once.
    data, joined_count = _JOINED.subn(rb"\1\n", b"" if path.is_fifo() else read_pem(path))
    if not joined_count:
        yield path
        return
    # The copy may include a private key, so it stays in memory where the system allows that.
    parent = _SHARED_MEMORY if os.access(_SHARED_MEMORY, os.W_OK) else None
    with TemporaryDirectory(dir=parent) as directory:
        copy = Path(directory, "separated.pem")
        copy.write_bytes(data)
        yield copy


def read_pem(path: Path) -> bytes:
    """Return the content of a PEM file. Raises OSError."""
    if 0 < path.stat().st_size <= _BYTES_MAX:
        return path.read_bytes()
    # A pipe or a device does not tell its size.
    with path.open("rb") as file:
        data = file.read(_BYTES_MAX + 1)
    if len(data) > _BYTES_MAX:
        raise PemFileError(f"{path} is larger than {_BYTES_MAX >> 20} MiB; check the path")
    return data
