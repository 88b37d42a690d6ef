"""Which client is evicted when too many are connected, or have sent too much without a login."""

from __future__ import annotations

import pytest

from vaylix_server.connections.registry import SessionRegistry
from vaylix_server.telemetry.metrics import Metrics


class Session:
    """Records its calls; its connection is lost later, as that of a real one."""

    def __init__(self) -> None:
        self.number = 0
        self.calls: list[str] = []

    def stop(self) -> None:
        self.calls.append("stop")

    def is_in_first_login(self) -> bool:
        return False

    def end(self, reason: str) -> None:
        self.calls.append(reason)

    def abort(self) -> None:
        self.calls.append("abort")


@pytest.fixture
def registry() -> SessionRegistry:
    return SessionRegistry(slots=4, metrics=Metrics())


def test_only_the_client_with_most_buffered_data_is_evicted_once(
    registry: SessionRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("vaylix_server.connections.registry.WAITING_BYTES_MAX", 100)
    greedy, others = Session(), [Session() for _ in range(3)]
    for session in (greedy, *others):
        registry.add(session)
    registry.note_waiting(greedy, 60)
    # All of them are read before the end of the first one is noticed.
    for session in others:
        registry.note_waiting(session, 30)
    assert greedy.calls == ["evicted: too much buffered data without a login", "abort"]
    assert [session.calls for session in others] == [[], [], []]
    registry.remove(greedy)
    registry.note_waiting(others[0], 40)
    assert others[0].calls == []
    registry.note_waiting(others[1], 31)
    assert others[0].calls[1:] == ["abort"]
