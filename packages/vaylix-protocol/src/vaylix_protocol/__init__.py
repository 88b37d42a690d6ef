"""The VTP2 protocol, sans-IO: bytes in, events out; commands, replies, text grammar, errors.

Every name that a user needs is here; `vaylix_protocol.testing` helps to test what is built on it.

Both ends begin with a handshake message, the *hello*. The *catalogue* is `ErrorCode`, the list of
all error codes. A *revision* is a number that each write gives to the values that it stores, above
all earlier ones. An *extension* is a command that Vaylix 0.9, the earlier implementation of the
server, lacks.
"""

from __future__ import annotations

from vaylix_protocol import commands, errors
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
from vaylix_protocol._coordination import (
    GUARDS_MAX,
    PREFIX_KEYS_MAX,
    SELECTORS_MAX,
    UNTIL_FREE,
    WAIT_MS_MAX,
    ExpireMs,
    Guard,
    Item,
    Once,
    RevisionGuard,
    Selector,
    Tag,
    TypedItem,
    ValueGuard,
    make_item,
)
from vaylix_protocol._events import (
    NO_METADATA,
    ClientHello,
    ConnectionBroken,
    ConnectionClosed,
    Event,
    Metadata,
    Request,
    Response,
    ServerHello,
)
from vaylix_protocol._hello import (
    Negotiation,
)
from vaylix_protocol._replies import (
    AtomicResult,
    Bool,
    Changed,
    CountReply,
    Entries,
    ErrorReply,
    ExecResults,
    Integer,
    ItemPage,
    Items,
    Json,
    NotFound,
    Ok,
    Queued,
    Reply,
    ScanPage,
    Strings,
    Sum,
    Value,
)
from vaylix_protocol._request_codec import decode_request
from vaylix_protocol._settings import (
    ConnectionSettings,
)
from vaylix_protocol._spec import Change, Spec, Syntax, Target
from vaylix_protocol._url_secrets import without_credentials
from vaylix_protocol.commands import *  # noqa: F403 - so that a command is listed only there
from vaylix_protocol.errors import *  # noqa: F403 - as above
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
    "GUARDS_MAX",
    "IS_COMPILED",
    "KEY_BYTES_MAX",
    "NO_METADATA",
    "PREFIX_KEYS_MAX",
    "PROTOCOL_VERSION",
    "ROOT_WORDS",
    "SELECTORS_MAX",
    "UNTIL_FREE",
    "VALUE_BYTES_MAX",
    "WAIT_MS_MAX",
    "AtomicResult",
    "Bool",
    "Capabilities",
    "Change",
    "Changed",
    "ClientHello",
    "CommandSpec",
    "Compression",
    "Connection",
    "ConnectionBroken",
    "ConnectionClosed",
    "ConnectionSettings",
    "CountReply",
    "Entries",
    "ErrorReply",
    "Event",
    "ExecResults",
    "ExpireMs",
    "Guard",
    "Integer",
    "Item",
    "ItemPage",
    "Items",
    "Json",
    "Metadata",
    "Negotiation",
    "NotFound",
    "Ok",
    "Once",
    "Opcode",
    "OutputMode",
    "Queued",
    "Reply",
    "ReplyKind",
    "Request",
    "Response",
    "RevisionGuard",
    "Role",
    "ScanPage",
    "Selector",
    "ServerHello",
    "SetCondition",
    "Spec",
    "Status",
    "Strings",
    "Sum",
    "Syntax",
    "Tag",
    "Target",
    "TimeUnit",
    "TypedItem",
    "Value",
    "ValueGuard",
    "command_phrase",
    "completions",
    "decode_request",
    "format_reply",
    "help_text",
    "make_item",
    "parse_command",
    "usage_hint",
    "without_credentials",
]
__all__ += commands.__all__
__all__ += errors.__all__
