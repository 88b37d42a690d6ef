"""Fixtures of the Redis port's tests."""

import pytest

from vaylix_resp._connection import codec, transaction
from vaylix_resp._direct import hash_costs, translation


@pytest.fixture
def evaluated(monkeypatch):
    """Let the port evaluate transactions, and the commands that it sends as port commands."""
    direct = translation.direct

    def without_port_commands(arguments, **_):
        return direct(arguments, has_port_commands=False)

    monkeypatch.setattr(hash_costs, "direct", without_port_commands)
    monkeypatch.setattr(transaction, "direct_transaction", lambda _commands: None)
    monkeypatch.setattr(codec, "new_decoder", lambda *_: None)
