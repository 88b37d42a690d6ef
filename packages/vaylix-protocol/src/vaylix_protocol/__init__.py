"""The VTP2 protocol, sans-IO: bytes in, events out; commands, replies, text grammar, errors.

Every name that a user needs is here; `vaylix_protocol.testing` helps to test what is built on it.
"""

from __future__ import annotations

from vaylix_protocol import commands
from vaylix_protocol._build import IS_COMPILED
from vaylix_protocol._connection import (
    Connection,
)
from vaylix_protocol._constants import (
    EXTENSION_OPCODE_MIN,
    FRAME_BYTES_MAX,
    KEY_BYTES_MAX,
    PROTOCOL_VERSION,
    VALUE_BYTES_MAX,
    Capabilities,
    Compression,
    Opcode,
    ReplyKind,
    Role,
    SetCondition,
    Status,
    TimeUnit,
)
from vaylix_protocol._events import (
    NO_METADATA,
    PLAIN_SET_BYTES,
    ClientHello,
    ConnectionBroken,
    ConnectionClosed,
    Event,
    GetRun,
    Metadata,
    Request,
    Response,
    ServerHello,
    SetRun,
)
from vaylix_protocol._hello import (
    Negotiation,
)
from vaylix_protocol._replies import (
    Bool,
    CountReply,
    Entries,
    ErrorReply,
    ExecResults,
    Integer,
    Json,
    NotFound,
    Ok,
    Queued,
    Reply,
    ScanPage,
    Strings,
    Value,
)
from vaylix_protocol._settings import (
    ConnectionSettings,
)
from vaylix_protocol._spec import Change, Spec, Syntax, Target
from vaylix_protocol.commands import *  # noqa: F403 - so that a command is listed only there
from vaylix_protocol.errors import (
    Aftermath,
    CommandError,
    ErrorCode,
    LocalProtocolError,
    ProtocolError,
    RemoteProtocolError,
    error_reply,
    errors_markdown,
)
from vaylix_protocol.grammar import (
    COMMANDS,
    ROOT_WORDS,
    CommandSpec,
    OutputMode,
    command_phrase,
    completions,
    format_reply,
    help_text,
    parse_command,
    usage_hint,
)

__all__ = [
    "COMMANDS",
    "EXTENSION_OPCODE_MIN",
    "FRAME_BYTES_MAX",
    "IS_COMPILED",
    "KEY_BYTES_MAX",
    "NO_METADATA",
    "PLAIN_SET_BYTES",
    "PROTOCOL_VERSION",
    "ROOT_WORDS",
    "VALUE_BYTES_MAX",
    "Aftermath",
    "Bool",
    "Capabilities",
    "Change",
    "ClientHello",
    "CommandError",
    "CommandSpec",
    "Compression",
    "Connection",
    "ConnectionBroken",
    "ConnectionClosed",
    "ConnectionSettings",
    "CountReply",
    "Entries",
    "ErrorCode",
    "ErrorReply",
    "Event",
    "ExecResults",
    "GetRun",
    "Integer",
    "Json",
    "LocalProtocolError",
    "Metadata",
    "Negotiation",
    "NotFound",
    "Ok",
    "Opcode",
    "OutputMode",
    "ProtocolError",
    "Queued",
    "RemoteProtocolError",
    "Reply",
    "ReplyKind",
    "Request",
    "Response",
    "Role",
    "ScanPage",
    "ServerHello",
    "SetCondition",
    "SetRun",
    "Spec",
    "Status",
    "Strings",
    "Syntax",
    "Target",
    "TimeUnit",
    "Value",
    "command_phrase",
    "completions",
    "error_reply",
    "errors_markdown",
    "format_reply",
    "help_text",
    "parse_command",
    "usage_hint",
]
__all__ += commands.__all__
