"""Fixtures of the Redis port's tests."""

import os

import pytest

from vaylix_resp._scripts import process


@pytest.fixture(autouse=True)
def pure_workers_under_sanitizers(monkeypatch):
    """A confined process cannot run sanitized code; test_native_calls.py runs it unconfined."""
    if "ASAN_OPTIONS" in os.environ:
        pure = "import os; os.environ['VAYLIX_PURE'] = '1'; "
        monkeypatch.setattr(process, "_MAIN", pure + process._MAIN)


@pytest.fixture
def before_version_8(monkeypatch):
    """Let servers stay at state machine version 7, where transactions and APPEND are evaluated."""
    monkeypatch.setattr("vaylix_server.state.recovery.SEMANTICS_VERSION", 7)
