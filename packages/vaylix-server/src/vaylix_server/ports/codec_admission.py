"""Checks a command of a codec in native code, where the dispatcher would pass over each key often.

As on the native path, a command that does not pass goes to the dispatcher, which finds the reason.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

import msgspec

import vaylix_protocol as vtp
from vaylix_server.commands.spec import DataCommand
from vaylix_server.commands.table import COMMANDS
from vaylix_server.commands.translate import bounded, reply_bytes_max_of
from vaylix_server.connections.admission import NativeAdmission
from vaylix_server.write.run_cursor import RunCursor
from vaylix_storage.operations import is_write

if TYPE_CHECKING:
    from vaylix_server.commands.caller import Caller
    from vaylix_server.wire_protocols import RunSource
    from vaylix_storage.commands import Command


_ENCODE: Final = msgspec.msgpack.Encoder().encode
_REPLY_BYTES_MAX: Final = reply_bytes_max_of(vtp.FRAME_BYTES_MAX)
_NO_SOURCE: Final = cast("RunSource", None)


class CodecAdmission:
    """The native checks for one connection. They leave out the audit log."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._native = NativeAdmission(caller, None)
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
            data = _ENCODE(bounded(logged, _REPLY_BYTES_MAX) if is_write(logged) else logged)
        except Exception:  # noqa: BLE001 - a plugin may pass any object; `checked_command` tells.
            return None
        self._caller.refresh_rights()
        span = self._native.take(RunCursor(data, 1, _NO_SOURCE), 1, reads_apart=False)
        return None if span is None else (logged, len(data))
