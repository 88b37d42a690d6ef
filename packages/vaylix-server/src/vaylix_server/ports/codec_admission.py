"""Checks a command of a codec in native code, where the dispatcher would pass over each key often.

As on the native path, a command that does not pass goes to the dispatcher, which finds the reason.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

import msgspec

import vaylix_protocol as vtp
from vaylix_protocol.hashes import KIND
from vaylix_server.commands.spec import DataCommand
from vaylix_server.commands.table import COMMANDS
from vaylix_server.commands.translate import bounded, reply_bytes_max_of
from vaylix_server.connections.admission import NativeAdmission
from vaylix_server.write.run_cursor import RunCursor
from vaylix_storage import commands as log
from vaylix_storage.operations import is_write

if TYPE_CHECKING:
    from vaylix_server.commands.caller import Caller
    from vaylix_server.wire_protocols import RunSource
    from vaylix_storage.commands import Command
    from vaylix_storage.encoded import Span


_ENCODE: Final = msgspec.msgpack.Encoder().encode
_REPLY_BYTES_MAX: Final = reply_bytes_max_of(vtp.FRAME_BYTES_MAX)
_NO_SOURCE: Final = cast("RunSource", None)


class CodecAdmission:
    """The native checks for one connection. They leave out the audit log."""

    def __init__(self, caller: Caller, guards_max: int = vtp.GUARDS_MAX) -> None:
        self._caller = caller
        self._native = NativeAdmission(caller, None, guards_max)
        self._native.begin(_REPLY_BYTES_MAX)

    def admit(self, command: vtp.Command) -> tuple[Command, int] | None:
        """Return the log command and its size, if no check would refuse it now."""
        record = COMMANDS.get(type(command))
        if not isinstance(record, DataCommand) or self._caller.services.engine is not None:
            return None
        # Its handler has further checks.
        if type(command) is vtp.Atomic and command.once is not None:
            return None
        try:
            logged = record.translate(command)
            checked = self._without_kinds(logged) if type(logged) is log.Atomic else logged
            data = _ENCODE(bounded(checked, _REPLY_BYTES_MAX) if is_write(checked) else checked)
        except Exception:  # noqa: BLE001 - a plugin may pass any object; `checked_command` tells.
            return None
        return None if self.take(data) is None else (logged, len(data))

    def take(self, command: bytes) -> Span | None:
        """Return the span of an encoded log command, if no check would refuse it now."""
        self._caller.login.refresh_rights()
        return self._native.take(RunCursor(command, 1, _NO_SOURCE), 1, reads_apart=False)

    def admit_atomic(self, data: bytes) -> Command | None:
        """Do the same for a bounded ATOMIC that may write hashes, and return it decoded."""
        (command,) = log.decode_concatenated(data, 0, 1)
        atomic = command.command if type(command) is log.Bounded else None
        if type(atomic) is not log.Atomic or atomic.once is not None:
            return None
        checked = msgspec.structs.replace(command, command=self._without_kinds(atomic))
        return None if self.take(_ENCODE(checked)) is None else command

    def _without_kinds(self, atomic: log.Atomic) -> log.Atomic:
        """Replace each valid write of a hash by a SET, which has the same limits and permission.

        Native code admits no `SetTyped`, since it cannot check the value. A port is trusted.
        """
        if log.SetTyped not in map(type, atomic.commands):
            return atomic
        parts = [
            log.Set(part.key, part.value)
            if type(part) is log.SetTyped and _is_valid(part)
            else part
            for part in atomic.commands
        ]
        return log.Atomic(atomic.guards, tuple(parts))


def _is_valid(write: log.SetTyped) -> bool:
    kind, expiry = write.kind, write.expires_at_ms
    return type(kind) is int and kind == KIND and type(expiry) is int and 0 <= expiry < 2**63
