"""The error catalogue, and the exceptions of this package.

The *catalogue* is `ErrorCode`, which has a name and a message template for each code. Every client
relies on the codes and names. A code says what went wrong; its `Aftermath` says what a client may
do about it, which decides about retries:

- FINAL: asking again gives the same answer. Nothing was changed.
- RETRY: nothing was changed, and the same request may succeed later or at another node.
- UNKNOWN: the request may or may not have been executed. Repeating a read is harmless, repeating
  a write is for the caller to decide.

TRN-007 and TRN-013 are what a client itself reports when it loses its connection, so they are
UNKNOWN for requests that wait for their reply. As the code of an error *reply*, TRN-007 means that
the payload of the request was cut short, and nothing was executed.
"""

from __future__ import annotations

import enum
from typing import Final, Self

from vaylix_protocol._replies import ErrorReply
from vaylix_protocol._url_secrets import without_credentials

__all__ = [
    "Aftermath",
    "CommandError",
    "ErrorCode",
    "LocalProtocolError",
    "ProtocolError",
    "RemoteProtocolError",
    "error_reply",
]


class Aftermath(enum.Enum):
    """What is known about a failed request, and so whether a client may retry it."""

    # Nothing has changed, and the same request will be refused again.
    FINAL = "final"
    # Nothing has changed, and the same request may succeed later or at another node.
    RETRY = "retry"
    # The request may have been executed, so repeating a write could apply it twice.
    UNKNOWN = "unknown"


# Equal members of an enum become one. So a code with the texts of another spells this default out.
_FINAL: Final = Aftermath.FINAL
_RETRY: Final = Aftermath.RETRY
_UNKNOWN: Final = Aftermath.UNKNOWN


class ErrorCode(enum.Enum):
    """Every code that a server, a client or the command language can report.

    `code` is the text on the wire, `title` the name that goes with it, `template` the message
    with its fields in braces. Each has a readable alias: `NOT_LEADER` is `SRV_037`. The
    `name` of both is the numbered one.
    """

    code: str
    title: str
    template: str
    aftermath: Aftermath

    def __init__(self, title: str, template: str, aftermath: Aftermath = _FINAL) -> None:
        self.code = self._name_.replace("_", "-")
        self.title = title
        self.template = template
        self.aftermath = aftermath

    CMD_001 = EMPTY_COMMAND = ("Empty Command", "empty command")
    CMD_002 = UNKNOWN_COMMAND = ("Unknown Command", "unknown command: {command}")
    CMD_003 = WRONG_ARITY = ("Invalid Command Arity", "usage: {usage}")
    CMD_004 = INVALID_INTEGER_ARGUMENT = (
        "Invalid Integer Argument",
        "invalid integer for {field}: {value}",
    )
    CMD_005 = INVALID_OPTION = ("Invalid Command Option", "invalid option for {command}: {option}")
    CMD_006 = CONFLICTING_OPTIONS = (
        "Conflicting Command Options",
        "conflicting options for {command}: {detail}",
    )
    CMD_007 = EXPECTED_QUOTE = ("Expected Opening Quote", "expected opening quote")
    CMD_008 = UNTERMINATED_STRING = (
        "Unterminated Quoted String",
        "unterminated quoted string starting at byte {start}",
    )
    CMD_009 = AMBIGUOUS_LINE = ("Ambiguous Line", "{detail}")
    ENG_001 = STORAGE_DIRECTORIES_UNAVAILABLE = (
        "Project Directories Unavailable",
        "could not determine project directories",
    )
    ENG_002 = STORAGE_IO_FAILED = (
        "Filesystem I/O Failure",
        "filesystem I/O failed: {err}",
        _UNKNOWN,
    )
    ENG_003 = SNAPSHOT_ENCODING_FAILED = (
        "Snapshot Serialization Failure",
        "snapshot serialization failed: {detail}",
    )
    ENG_004 = SNAPSHOT_DECODING_FAILED = (
        "Snapshot Deserialization Failure",
        "snapshot deserialization failed: {detail}",
    )
    ENG_005 = MANIFEST_ENCODING_FAILED = (
        "Manifest Serialization Failure",
        "manifest serialization failed: {detail}",
    )
    ENG_006 = MANIFEST_DECODING_FAILED = (
        "Manifest Deserialization Failure",
        "manifest deserialization failed: {detail}",
    )
    ENG_007 = STORAGE_CHECKSUM_MISMATCH = (
        "Checksum Validation Failure",
        "checksum validation failed for {resource}",
    )
    ENG_008 = STORAGE_ENCRYPTION_FAILED = (
        "Encrypted Storage Failure",
        "encrypted storage operation failed for {resource}",
    )
    ENG_009 = UNSUPPORTED_STORAGE_FORMAT = (
        "Unsupported Storage Format",
        "unsupported storage format for {resource}",
    )
    ENG_010 = MIGRATION_REQUIRED = (
        "Storage Migration Required",
        "storage migration is required for {resource}",
    )
    ENG_011 = INVALID_STORAGE_OPERATION = (
        "Invalid Storage Operation",
        "invalid storage operation: {detail}",
    )
    ENG_012 = RESTORE_POINT_UNAVAILABLE = (
        "Restore Point Unavailable",
        "restore point is unavailable: {detail}",
    )
    ENG_013 = WAL_ENCODING_FAILED = (
        "WAL Serialization Failure",
        "write-ahead log serialization failed: {detail}",
    )
    ENG_014 = WAL_DECODING_FAILED = (
        "WAL Deserialization Failure",
        "write-ahead log deserialization failed: {detail}",
    )
    ENG_015 = NOT_AN_INTEGER = (
        "Invalid Integer Value",
        "value for key '{key}' is not a valid integer: {value}",
    )
    ENG_016 = NUMERIC_OVERFLOW = ("Numeric Overflow", "numeric overflow for key '{key}'")
    ENG_017 = UNSUPPORTED_IN_TRANSACTION = (
        "Unsupported Command",
        "command is not supported inside transactions",
    )
    ENG_018 = ONCE_KEY_IN_USE = (
        "Once Key In Use",
        (
            "key '{key}' holds the record of another request, or another value; give each request "
            "a once key of its own"
        ),
    )
    ENG_019 = INVALID_ATOMIC = ("Invalid Atomic Request", "invalid ATOMIC: {detail}")
    ENG_020 = WRONG_KIND = (
        "Wrong Kind",
        "key '{key}' holds no string; use the Redis port, or replace it with SET or DEL",
    )
    ENG_021 = INVALID_TYPED_VALUE = (
        "Invalid Typed Value",
        "invalid value for key '{key}': {detail}",
    )
    TRN_001 = INVALID_FRAME = ("Invalid Frame", "invalid frame")
    TRN_002 = UNKNOWN_OPCODE = ("Unknown Opcode", "unknown opcode: 0x{opcode:02x}")
    TRN_003 = UNKNOWN_STATUS = ("Unknown Status", "unknown status: 0x{status:02x}")
    TRN_004 = UNSUPPORTED_BY_TRANSPORT = (
        "Unsupported Command",
        "unsupported command for transport: {what}",
    )
    TRN_005 = VERSION_MISMATCH = (
        "Version Mismatch",
        "protocol version mismatch: expected {expected}, got {actual}",
    )
    TRN_006 = FRAME_TOO_LARGE = (
        "Frame Too Large",
        "frame too large: {length} bytes exceeds maximum {maximum} bytes",
    )
    TRN_007 = UNEXPECTED_END_OF_FRAME = (
        "Unexpected End Of Frame",
        "unexpected end of input",
        _UNKNOWN,
    )
    TRN_008 = CORRUPTED_PAYLOAD = ("Corrupted Payload", "corrupted payload")
    TRN_009 = FRAME_CHECKSUM_MISMATCH = (
        "Checksum Mismatch",
        "frame checksum mismatch: expected 0x{expected:08X}, got 0x{actual:08X}",
    )
    TRN_010 = UNSUPPORTED_FRAME_FLAGS = (
        "Unsupported Frame Flags",
        "unsupported frame flags: 0x{flags:02x}",
    )
    TRN_011 = COMPRESSION_FAILED = ("Compression Failure", "frame compression failure")
    TRN_012 = INVALID_UTF8 = ("Invalid UTF-8 Payload", "invalid utf-8 in payload")
    TRN_013 = TRANSPORT_IO_FAILED = ("Transport I/O Failure", "i/o error: {err}", _UNKNOWN)
    TRN_014 = NEGOTIATION_FAILED = (
        "Protocol Negotiation Failed",
        "protocol negotiation failed: {detail}",
    )
    TRN_015 = CAPABILITY_MISMATCH = (
        "Transport Capability Mismatch",
        "transport capability mismatch: {detail}",
    )
    TRN_016 = DEADLINE_EXCEEDED = ("Request Deadline Exceeded", "request deadline exceeded")
    TRN_017 = DECOMPRESSED_FRAME_TOO_LARGE = (
        "Decompressed Frame Too Large",
        "decompressed frame too large: {length} bytes exceeds maximum {maximum} bytes",
    )
    TRN_018 = PROTOCOL_STATE_VIOLATION = (
        "Protocol State Violation",
        "protocol state violation: {detail}",
    )
    SRV_001 = BIND_FAILED = ("Listener Bind Failure", "failed to bind TCP listener: {err}")
    SRV_002 = ACCEPT_FAILED = (
        "Connection Accept Failure",
        "failed to accept client connection: {err}",
    )
    SRV_003 = CONNECTION_SLOTS_CLOSED = (
        "Connection Slot Pool Closed",
        "connection slot pool is closed",
        _RETRY,
    )
    SRV_004 = SERVER_IO_FAILED = ("Filesystem I/O Failure", "filesystem I/O failed: {err}")
    SRV_005 = ENGINE_UNAVAILABLE = (
        "Engine Worker Closed",
        "engine worker is unavailable",
        _UNKNOWN,
    )
    SRV_006 = ENGINE_LOCK_POISONED = ("Engine Lock Poisoned", "engine lock is poisoned")
    SRV_007 = AUTH_REQUIRED = ("Authentication Required", "client authentication is required")
    SRV_008 = AUTH_FAILED = ("Authentication Failed", "client authentication failed")
    SRV_009 = INVALID_AUTH_CONFIGURATION = (
        "Authentication Configuration Invalid",
        "server authentication configuration is invalid",
    )
    SRV_010 = INVALID_TLS_CONFIGURATION = (
        "TLS Configuration Invalid",
        "TLS configuration is invalid",
    )
    SRV_011 = TLS_HANDSHAKE_FAILED = ("TLS Handshake Failure", "TLS handshake failed: {err}")
    SRV_012 = RATE_LIMITED = ("Rate Limit Exceeded", "request rate limit exceeded", _RETRY)
    SRV_013 = QUOTA_EXCEEDED = ("Quota Exceeded", "request exceeds configured quotas")
    SRV_014 = TRANSACTION_ALREADY_ACTIVE = (
        "Transaction Already Active",
        "transaction already active for this session",
    )
    SRV_015 = NO_TRANSACTION = ("No Active Transaction", "no active transaction for this session")
    SRV_016 = UNSUPPORTED_COMMAND = ("Unsupported Remote Command", "unsupported remote command")
    SRV_017 = PERMISSION_DENIED = ("Permission Denied", "permission denied")
    SRV_018 = UNKNOWN_PERMISSION = ("Invalid Permission", "unknown permission: {name}")
    SRV_019 = USER_EXISTS = ("User Already Exists", "user already exists: {name}")
    SRV_020 = USER_NOT_FOUND = ("User Not Found", "user not found: {name}")
    SRV_021 = ROLE_EXISTS = ("Role Already Exists", "role already exists: {name}")
    SRV_022 = ROLE_NOT_FOUND = ("Role Not Found", "role not found: {name}")
    SRV_023 = PROTECTED_ROLE = ("Protected Role", "role is protected: {name}")
    SRV_024 = LAST_ADMIN = ("Last Admin User", "cannot remove the last admin user")
    SRV_025 = AUTH_STORE_ENCODING_FAILED = (
        "Auth Store Serialization Failure",
        "auth store serialization failed: {detail}",
    )
    SRV_026 = AUTH_STORE_DECODING_FAILED = (
        "Auth Store Deserialization Failure",
        "auth store deserialization failed: {detail}",
    )
    SRV_027 = BACKUP_PATH_REJECTED = (
        "Backup Path Rejected",
        "backup path is outside the configured backup directory: {path}",
    )
    SRV_028 = AUDIT_VERIFICATION_FAILED = (
        "Audit Chain Verification Failure",
        "audit log hash chain verification failed: {detail}",
    )
    SRV_029 = BACKUP_VERIFICATION_FAILED = (
        "Backup Verification Failure",
        "backup verification failed: {detail}",
    )
    SRV_030 = INVALID_ARGUMENTS = ("Invalid Arguments", "invalid command-line arguments: {detail}")
    SRV_031 = LOCKED_OUT = (
        "Authentication Locked",
        "authentication lockout active for {username}",
        _RETRY,
    )
    SRV_032 = PASSWORD_POLICY_VIOLATED = (
        "Password Policy Violation",
        "password does not satisfy the configured policy",
    )
    SRV_033 = MAINTENANCE_MODE = ("Maintenance Mode Enabled", "maintenance mode is enabled", _RETRY)
    SRV_034 = TRANSACTION_EXPIRED = (
        "Transaction Expired",
        "transaction expired after {seconds} seconds",
    )
    SRV_035 = ACK_TIMEOUT = (
        "Replication Acknowledgement Timeout",
        "replication write acknowledgement timed out for sequence {n} in mode {mode}",
        _UNKNOWN,
    )
    SRV_036 = ACK_UNAVAILABLE = (
        "Replication Acknowledgement Unavailable",
        "replication write acknowledgement is unavailable",
        _UNKNOWN,
    )
    SRV_037 = NOT_LEADER = (
        "Follower Write Rejected",
        "writes are rejected on follower nodes",
        _RETRY,
    )
    SRV_038 = PROMOTION_DENIED = (
        "Replication Promotion Denied",
        "replication promotion denied: {detail}",
    )
    SRV_039 = HEALTHCHECK_FAILED = ("Healthcheck Failed", "{detail}")
    SRV_040 = NO_EFFECT = ("No Effect", "{detail}")
    CLI_003 = CLIENT_IO_FAILED = ("Filesystem I/O Failure", "filesystem I/O failed: {err}", _FINAL)
    CLI_004 = LINE_EDITOR_FAILED = ("Readline Failure", "line editor failure: {err}")
    CLI_005 = CLIENT_DIRECTORIES_UNAVAILABLE = (
        "Project Directories Unavailable",
        "could not determine project directories",
        _FINAL,
    )
    CLI_006 = RESPONSE_ID_MISMATCH = (
        "Response Id Mismatch",
        "mismatched response id: expected {expected}, got {actual}",
        _UNKNOWN,
    )
    CLI_007 = LOCAL_COMMAND_RESPONSE = (
        "Local Command Response",
        "local command should not receive a response",
    )
    CLI_008 = INVALID_CLIENT_CONFIGURATION = (
        "Invalid Client Configuration",
        "invalid client configuration: {detail}",
    )
    CLI_009 = CHECK_FAILED = (
        "Conflict",
        "a checked key has changed, so nothing was applied; read it again and repeat",
    )
    CLI_010 = LOCK_TIMEOUT = ("Lock Timeout", "'{name}' was not acquired within {seconds} s: {why}")
    CLI_011 = LOCK_LOST = (
        "Lock Lost",
        "'{name}' may have another owner, since {why}; writes without its token were not protected",
    )
    CLI_012 = NOT_A_LOCK = (
        "Not A Lock",
        "key '{name}' holds another value; give the lock a name of its own, or delete the key",
    )
    CLI_013 = VALUE_REPLACED = (
        "Value Replaced",
        "this put of '{key}' has no value, since a later update replaces it; test has_value first",
    )

    @property
    def retryable(self) -> bool:
        """Whether the same request can succeed later, or elsewhere, without doing harm."""
        return self.aftermath is Aftermath.RETRY

    @property
    def outcome_unknown(self) -> bool:
        """Whether a request that failed with this code may still have been executed."""
        return self.aftermath is Aftermath.UNKNOWN

    def message(self, **fields: object) -> str:
        """Fill in the template; a missing field is a KeyError, that is, a bug of the caller."""
        return without_credentials(self.template.format(**fields))

    def reply(self, message: str) -> ErrorReply:
        """Return an `ErrorReply` with this code and `message`; the template is not used."""
        return ErrorReply(self.code, self.title, without_credentials(message))

    def describe(self, message: str) -> str:
        """Return `message` with this code and its name, as `[CODE] Name: message`."""
        return f"[{self.code}] {self.title}: {message}"


class ProtocolError(Exception):
    """Base of all exceptions of this package.

    It is abstract: raise `LocalProtocolError`, `RemoteProtocolError` or `CommandError`.
    """

    def __init__(self, error_code: ErrorCode, message: str) -> None:
        if type(self) is ProtocolError:
            raise TypeError("ProtocolError is abstract")
        super().__init__(message)
        self.error_code = error_code
        self.message = message

    @classmethod
    def of(cls, error_code: ErrorCode, **fields: object) -> Self:
        """Create the error whose message is the template of `error_code`, filled with `fields`."""
        return cls(error_code, error_code.message(**fields))

    def __reduce__(self) -> tuple[type[Self], tuple[ErrorCode, str]]:
        return type(self), (self.error_code, self.message)

    @property
    def described(self) -> str:
        """Code, name and message in the form that users know: `[CODE] Name: message`."""
        return self.error_code.describe(self.message)


class LocalProtocolError(ProtocolError):
    """The caller tried to send something that the protocol forbids; nothing was sent."""


class RemoteProtocolError(ProtocolError):
    """The peer violated the protocol, or its stream ended within a message or the handshake."""


class CommandError(ProtocolError):
    """A command line could not be understood (CMD codes)."""


_ENGINE_PREFIX: Final = "engine failure: "


def error_reply(error_code: ErrorCode, **fields: object) -> ErrorReply:
    """Return the reply for a failed request, with `fields` filled into the code's template.

    The message of an `ENG-` code gets the prefix `engine failure: `.
    """
    message = error_code.message(**fields)
    if error_code.code.startswith("ENG-"):
        message = _ENGINE_PREFIX + message
    return ErrorReply(error_code.code, error_code.title, message)
