"""The commands of `vaylix_protocol.port_commands`, which only plugins send."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from msgspec.structs import replace

from vaylix_protocol import port_commands as port
from vaylix_server.commands.actions import Action, Read, Submit
from vaylix_server.commands.handlers import atomic, data
from vaylix_storage import commands as log
from vaylix_storage.operations import is_write

if TYPE_CHECKING:
    import vaylix_protocol as vtp
    from vaylix_server.commands.caller import Caller
    from vaylix_server.commands.spec import DataCommand, Records


def _expire_if(command: port.ExpireIf) -> log.ExpireIf:
    condition = log.ExpireCondition(command.condition)
    return log.ExpireIf(command.key, command.ms, command.is_absolute, condition)


def _part(part: vtp.AtomicPart) -> log.EachPart:
    record = PARTS.get(type(part))
    if record is None:
        return atomic.logged_part(part)
    return cast("log.EachPart", record.translate(part))


def _exec_each(command: port.ExecEach) -> log.ExecEach:
    return log.ExecEach(tuple([_part(part) for part in command.commands]))


def _limited(command: log.Command, bytes_max: int) -> log.Command:
    """Add the value limit of the port: the nodes that apply a command may have other settings."""
    if isinstance(command, log.ExecEach):
        parts = [cast("log.EachPart", _limited(part, bytes_max)) for part in command.commands]
        return log.ExecEach(tuple(parts))
    if isinstance(command, (log.Append, log.SetRange)):
        return replace(command, value_bytes_max=bytes_max)
    return command


def _run(caller: Caller, command: log.Command, payload_bytes: int) -> Action:
    command = _limited(command, caller.limits.value_bytes_max)
    return Submit(command, payload_bytes) if is_write(command) else Read(command)


PARTS: Final[dict[type[object], DataCommand]] = {
    port.Append: data.data(log.Append, lambda c: log.Append(c.key, c.value, 0), handle=_run),
    port.SetRange: data.data(
        log.SetRange, lambda c: log.SetRange(c.key, c.value, 0, c.offset), handle=_run
    ),
    port.ExpireIf: data.data(log.ExpireIf, _expire_if),
    port.Stat: data.data(log.Stat, lambda c: log.Stat(c.keys)),
    port.StrLen: data.data(log.StrLen, lambda c: log.StrLen(c.key)),
}
COMMANDS: Final = cast(
    "Records", {**PARTS, port.ExecEach: data.data(log.ExecEach, _exec_each, handle=_run)}
)
