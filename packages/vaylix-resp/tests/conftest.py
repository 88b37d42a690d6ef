"""Fixtures of the Redis port's tests."""

import pytest

from vaylix_resp._connection import codec
from vaylix_resp._direct import hash_costs


@pytest.fixture
def evaluated(monkeypatch):
    """Let the port evaluate each transaction, as it does if its hashes are very large."""
    monkeypatch.setattr(hash_costs, "TRANSACTION_BYTES_MAX", -1)
    monkeypatch.setattr(codec, "new_decoder", lambda *_: None)
