"""Finds a second `close` of a TLS transport of asyncio, on every version of Python.

Since Python 3.11.1 that call detaches the transport from its connection. Then `abort` has no
effect, or raises before 3.11.4, and most other methods raise.
"""

from asyncio.sslproto import _SSLProtocolTransport

import pytest


@pytest.fixture
def single_tls_closes(monkeypatch):
    """Fail a test that closes a TLS transport which is already closing."""
    close, repeated = _SSLProtocolTransport.close, []

    def watched_close(transport):
        if transport.is_closing():
            repeated.append(transport)
        close(transport)

    monkeypatch.setattr(_SSLProtocolTransport, "close", watched_close)
    yield
    assert not repeated, "a TLS transport was closed while it was closing"
