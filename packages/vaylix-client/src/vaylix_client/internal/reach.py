"""Up to which time a dump or an export reaches, and why it may lack writes.

Shell and console take these sentences from here. They need no further request.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import reasons
from vaylix_protocol.reach import describe_reach

if TYPE_CHECKING:
    from collections.abc import Mapping


# The header of a dump comes first, but a program that sorts the fields puts a part of it last.
_END_BYTES: Final = 4096
# Within a key or a value, the quotes would be escaped.
_FIELD: Final = re.compile(rb'"(created_at_ms|warning)"\s*:\s*(?:(\d{1,20})|"((?:[^"\\]|\\.)+)")')
_WITH_DUMP: Final = (
    vtp.Backup | vtp.BackupVerify | vtp.BackupVerifyFrom | vtp.Restore | vtp.RestoreCheck
)


def outdated_cause(health: Mapping[str, str]) -> str:
    """Return why a node with this HEALTH may lack writes of its cluster; empty if it has all."""
    # A leader confirms that it still leads before it answers a read.
    if health.get("role", "standalone") in {"leader", "standalone"}:
        return ""
    if health.get("ready") == "false":
        return reasons.first(health.get("reason", ""))[0] or "not ready"
    phase = health.get("follower_phase", "streaming")
    return "" if phase == "streaming" else phase


class DumpCheck:
    """Finds the time and the warning of the dump that one command sends, gets or verifies."""

    def __init__(self, command: vtp.Command) -> None:
        self._command = command
        self._head = self._tail = b""

    def see(self, part: bytes) -> None:
        """Take the next part of a dump that is streamed, instead of being in command or reply."""
        self._head += part[: _END_BYTES - len(self._head)]
        self._tail = (self._tail + part[-_END_BYTES:])[-_END_BYTES:]

    def remarks(self, reply: vtp.Reply) -> tuple[str, str]:
        """Return the warning and the reach. Both are empty unless the command has shown a dump."""
        if isinstance(reply, vtp.ErrorReply) or not isinstance(self._command, _WITH_DUMP):
            return "", ""
        match self._command, reply:
            case vtp.Backup(), vtp.Value(data):
                self.see(data)
            case vtp.Restore(dump) | vtp.RestoreCheck(dump) | vtp.BackupVerify(dump), _:
                self.see(b"" if self._head else dump.encode())
        fields = {
            name: number or text for name, number, text in _FIELD.findall(self._head + self._tail)
        }
        if isinstance(self._command, vtp.BackupVerifyFrom) and isinstance(reply, vtp.Entries):
            fields = dict(reply.pairs)
        if warning := fields.get(b"warning", b"").decode(errors="replace"):
            # An outdated node stamps a dump with its clock, not with the age of its data.
            return f"{warning}; prefer a dump that was taken on the leader", describe_reach(None)
        created = fields.get(b"created_at_ms") or fields.get(b"time_ms", b"")
        return "", describe_reach(int(created)) if created.isdigit() else ""
