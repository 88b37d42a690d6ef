"""Ports for servers that have to know each other's addresses before they start."""

from __future__ import annotations

import errno
import fcntl
import io
import itertools
import os
import secrets
import socket
import tempfile
from pathlib import Path
from typing import BinaryIO

# By default, Linux takes the ports of outgoing connections from 32768 on.
_PORTS = range(10_000, 32_768)


def free_ports(count: int) -> list[int]:
    """Return free ports of the loopback address; raises OSError if there are too few.

    A port is unbound while its server starts, which takes seconds on a busy machine. Another test
    could pick the same port meanwhile. To prevent that, all processes of an operating system user
    take ports in sequence, and note the last number in a shared temporary file.
    """
    with _lock_sequence() as sequence:
        last = int.from_bytes(sequence.read(2))
        if last not in _PORTS:
            # A random start keeps the sequences of two users apart.
            last = secrets.choice(_PORTS)
        candidates = itertools.chain(range(last + 1, _PORTS.stop), range(_PORTS.start, last + 1))
        ports = list(itertools.islice(filter(_is_free, candidates), count))
        if len(ports) < count:
            raise OSError(errno.EADDRINUSE, f"only {len(ports)} of {count} ports are free")
        if ports:
            sequence.seek(0)
            sequence.write(ports[-1].to_bytes(2))
        return ports


def _lock_sequence() -> BinaryIO:
    try:
        path = Path(tempfile.gettempdir()) / f"vaylix-test-ports-{os.getuid()}"
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    except OSError:
        # On a read-only file system, each call starts at a random port.
        return io.BytesIO()
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    return os.fdopen(descriptor, "r+b")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True
