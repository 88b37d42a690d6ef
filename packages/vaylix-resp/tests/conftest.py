"""Fixtures of the Redis port's tests."""

import pytest


@pytest.fixture
def before_version_8(monkeypatch):
    """Let servers stay at state machine version 7, where transactions and APPEND are evaluated."""
    monkeypatch.setattr("vaylix_server.state.recovery.SEMANTICS_VERSION", 7)
