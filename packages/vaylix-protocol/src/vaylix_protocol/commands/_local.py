"""Commands that the command-line client answers by itself, and the stand-in for broken ones."""

from __future__ import annotations

import msgspec

from vaylix_protocol._constants import Opcode
from vaylix_protocol.errors import ErrorCode


class Help(msgspec.Struct, frozen=True, gc=False):
    """List the commands. `Connection.send_request` refuses it with the error TRN-004."""


class Exit(msgspec.Struct, frozen=True, gc=False):
    """Leave the command-line client. `Connection.send_request` refuses it with TRN-004."""


class InvalidPayload(msgspec.Struct, frozen=True, gc=False):
    """Stands in for a command whose payload did not decode.

    A server answers it with an error reply, in the order of the requests, and the connection stays
    open. `error_code` is TRN-007 (cut short), TRN-008 (malformed) or TRN-012 (invalid UTF-8).
    """

    opcode: Opcode
    error_code: ErrorCode
