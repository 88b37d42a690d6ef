"""Gives the requests of a plugin the guarantees that those of the VTP2 decoder have.

A command passes if VTP2 could carry it. Contents that it could not, such as a key that is not
UTF-8, may be the client's: that request is refused. A wrong type is a defect of the plugin.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final, cast

import msgspec

import vaylix_protocol as vtp
from vaylix_protocol import InvalidPayload, LocalProtocolError, Request
from vaylix_protocol.port_commands import ExecEach
from vaylix_server.commands.handlers.ports import PARTS
from vaylix_server.commands.table import COMMANDS
from vaylix_server.wire_protocols import NamedRequest

NO_ID: Final = bytes(16)
# Names go into the audit log, which is not encrypted, and into the fields of SHOW CLIENTS.
_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_.|-]*")
_NAME_LENGTH_MAX: Final = 32


def is_request_id(request_id: object) -> bool:
    """Return whether the audit log can hold this id."""
    return type(request_id) is bytes and len(request_id) == len(NO_ID)


def checked_name(name: object) -> str:
    """Return the name of a command as one short word, whatever the client has sent."""
    return _word_of(name) if type(name) is str and len(name) <= _NAME_LENGTH_MAX else "UNKNOWN"


@lru_cache(maxsize=256)
def _word_of(name: str) -> str:
    word = name.replace(" ", "_")
    return word if _NAME.fullmatch(word) else "UNKNOWN"


def checked_command(command: vtp.Command) -> tuple[vtp.Command | InvalidPayload, int]:
    """Return the command or its fault, and its size in VTP2. Raises TypeError for a defect."""
    kind = type(command)
    if type(command) is ExecEach:
        return _checked_transaction(command)
    if (kind not in COMMANDS and kind not in PARTS) or kind is vtp.OpenPeerStream:
        raise TypeError(f"{kind.__name__} is no command for clients")
    payload_bytes = 0
    try:
        for field, value in zip(kind.spec.layout, msgspec.structs.astuple(command), strict=True):
            payload_bytes += len(field.write(value))
    except LocalProtocolError as error:
        return InvalidPayload(kind.opcode, error.error_code), 0
    return command, payload_bytes


def _checked_transaction(command: ExecEach) -> tuple[vtp.Command | InvalidPayload, int]:
    if command.guards or command.once is not None or len(command.names) != len(command.commands):
        raise TypeError("an ExecEach needs a name for each command, and has no guards and no ONCE")
    usual = tuple([part for part in command.commands if type(part) not in PARTS])
    others = [cast("vtp.Command", part) for part in command.commands if type(part) in PARTS]
    payload_bytes = 0
    for checked, size in map(checked_command, [vtp.Atomic((), usual), *others]):
        if isinstance(checked, InvalidPayload):
            return checked, 0
        payload_bytes += size
    names = tuple(map(checked_name, command.names))
    return msgspec.structs.replace(command, names=names), payload_bytes


def checked_request(request: object) -> Request:
    """Return a request that the dispatcher can rely on. Raises TypeError for a defect."""
    if not isinstance(request, Request) or type(request) not in {Request, NamedRequest}:
        raise TypeError(f"{type(request).__name__} is no event of a codec")
    if not is_request_id(request.request_id) or type(request.metadata) is not vtp.Metadata:
        raise TypeError("a request needs an id of 16 bytes, and Metadata")
    command, payload_bytes = request.command, 0
    if not isinstance(command, InvalidPayload):
        command, payload_bytes = checked_command(command)
    elif type(command.opcode) is not vtp.Opcode or command.error_code not in _FAULTS:
        raise TypeError("an InvalidPayload needs an Opcode, and TRN-007, TRN-008 or TRN-012")
    if isinstance(request, NamedRequest):
        name = checked_name(request.name)
        return msgspec.structs.replace(
            request, command=command, payload_bytes=payload_bytes, name=name
        )
    return Request(request.request_id, command, request.metadata, payload_bytes)


_FAULTS: Final = tuple(
    code for code in vtp.ErrorCode if code.code in {"TRN-007", "TRN-008", "TRN-012"}
)
