"""Lets servers in the process of a test support a further state machine version."""

import pytest

from vaylix_server.state.machine import SEMANTICS_VERSION

NEXT_VERSION = SEMANTICS_VERSION + 1
_MODULES = ("app.startup_log", "cluster.node", "state.machine", "state.recovery", "status.info")


@pytest.fixture
def next_release(monkeypatch):
    for module in _MODULES:
        monkeypatch.setattr(f"vaylix_server.{module}.SEMANTICS_VERSION", NEXT_VERSION)
