"""Takes a node out of service when its data must not be used."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vaylix_server.telemetry.problems import Problems
    from vaylix_server.write.read_gate import ReadGate


class Serving:
    """Stops and resumes the service to clients. Used on the loop's thread only.

    Logins, HEALTH and the other commands about the node go on, and so does Raft.
    """

    def __init__(self, gate: ReadGate, problems: Problems) -> None:
        self._gate = gate
        self._problems = problems

    def stop(self, name: str, text: str, *, name_only: bool = False) -> None:
        """Refuse reads, writes and backups; replies, HEALTH and the log give `name: text`.

        With `name_only`, HEALTH omits the text.
        """
        self._gate.refuse(name, text)
        self._problems.report(name, text, stops_service=True, name_only=name_only)

    def resume(self, name: str) -> None:
        """End the reason of this name, if there is one."""
        self._gate.allow(name)
        self._problems.resolve(name)
