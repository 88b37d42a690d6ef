"""Every error that this package raises: one hierarchy, one class per decision a caller makes.

Each error carries a `code` such as SRV-008 and a `name`, both from the *catalogue*
`vaylix_protocol.ErrorCode`. It also has the full `message`, and `retryable`: whether the same call
may be repeated and can be expected to succeed some time.

What an interruption means is decided by one question, whether bytes of the request left the client:

- `NotSentError`: none left, or a cluster has not executed it. Nothing happened; repeating is safe.
- `OutcomeUnknownError`: some left and no answer came. A write may or may not have been applied.
- `ServerError`: the server answered, with an error. Nothing was applied, except where the class is
  an `OutcomeUnknownError` too (`UnconfirmedError`).
"""

from __future__ import annotations

import re
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, Self

from vaylix_client.hints import remedy_for
from vaylix_protocol import ErrorCode, LocalProtocolError, without_credentials
from vaylix_protocol.error_text import describe_error

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from vaylix_client._item import Item
    from vaylix_protocol import ErrorReply
    from vaylix_protocol.grammar import Conflict

__all__ = [
    "AlreadyExistsError",
    "AuthenticationError",
    "AuthenticationLockedError",
    "BackupError",
    "CallTimeoutError",
    "ClientError",
    "ConfigurationError",
    "ConflictError",
    "ConnectError",
    "InvalidCallError",
    "InvalidIntegerError",
    "InvalidPermissionError",
    "LastAdminError",
    "LockLostError",
    "LockTimeoutError",
    "MaintenanceModeError",
    "NotALockError",
    "NotFoundError",
    "NotLeaderError",
    "NotSentError",
    "NotSentTimeoutError",
    "NumericOverflowError",
    "OnceKeyInUseError",
    "OutcomeUnknownError",
    "PasswordPolicyError",
    "PermissionDeniedError",
    "PromotionDeniedError",
    "ProtectedRoleError",
    "QuotaExceededError",
    "RateLimitedError",
    "ServerError",
    "StorageError",
    "TransactionExpiredError",
    "TransactionStateError",
    "UnconfirmedError",
    "UnsupportedCommandError",
    "ValueReplacedError",
    "WatchTimeoutError",
    "WrongKindError",
]

# Programs expect these causes at the end of `str()`, so the remedy stands before them.
_FINAL_CAUSE: Final = re.compile("CERTIFICATE_VERIFY_FAILED|not connected within")


class ClientError(Exception):
    """Anything that went wrong in this package. Never raised itself, only its subclasses."""

    hint: str = ""
    """The likely cause, if the client knows more than `message` says. `str()` ends with it.

    Without a hint, `str()` has the usual remedy for the code, unless `message` names a remedy.
    """

    def __init__(self, code: str, name: str, message: str, *, retryable: bool = False) -> None:
        message = without_credentials(message)
        super().__init__(f"[{code}] {name}: {message}")
        self.code = code
        self.name = name
        self.message = message
        self.retryable = retryable

    @classmethod
    def of(cls, code: ErrorCode, message: str, *, retryable: bool = False) -> Self:
        """Return an error of this class whose `code` and `name` come from the given `ErrorCode`."""
        return cls(code.code, code.title, message, retryable=retryable)

    def __str__(self) -> str:
        # Spelled out because TimeoutError, a base of some classes below, formats errors in its own
        # way.
        message, remedy = self.message, remedy_for(self.code, self.message)
        if remedy and (cause := _FINAL_CAUSE.search(message)):
            message, remedy = f"{message[: cause.start()]}{remedy}: {message[cause.start() :]}", ""
        text, hint = describe_error(self.code, self.name, message), self.hint or remedy
        return f"{text}; {hint}" if hint else text

    def __reduce__(
        self,
    ) -> tuple[type[ClientError], tuple[str, str, str], dict[str, object]]:
        # Errors cross process borders in test runners and worker pools.
        return type(self), (self.code, self.name, self.message), dict(self.__dict__)


class ConfigurationError(ClientError, ValueError):
    """The URL or an option is unusable.

    The code is CLI-003 for a URL that does not parse, an invalid host name or an unusable
    file, such as a certificate. Otherwise it is CLI-008.
    """


class InvalidCallError(ClientError, ValueError):
    """The arguments of a call cannot be encoded as a request. Nothing was sent."""


class ConnectError(ClientError):
    """Connecting failed: refused, unreachable, timed out, or a failed TLS or VTP2 handshake."""


class NotSentError(ClientError):
    """The request was not executed, so repeating it is safe.

    Either no byte of it left the client, or a cluster has confirmed that it did not apply it.
    """


class NotSentTimeoutError(NotSentError, TimeoutError):
    """The call timed out while it was still queued to be sent."""


class OutcomeUnknownError(ClientError):
    """The request was sent, but no answer came. It may or may not have been executed.

    `retryable` is true when the command only reads, since repeating it cannot do harm.
    """


class CallTimeoutError(OutcomeUnknownError, TimeoutError):
    """Outcome unknown: the request was sent, and no answer came within the call's timeout."""


class LockTimeoutError(ClientError, TimeoutError):
    """CLI-010 the lock was not acquired within the `wait` given to `Client.lock`."""


class WatchTimeoutError(ClientError, TimeoutError):
    """A watch had no new state within the `timeout` of `next`. It stays open."""


class ValueReplacedError(ClientError):
    """CLI-013 `Item.value` was read of a put whose large value the server no longer had."""


class LockLostError(ClientError):
    """CLI-011 the lock was lost before its release; another owner may have held it since."""


class NotALockError(ClientError):
    """CLI-012 the key to be locked holds a value that is not a lock. The value is unchanged."""


class ServerError(ClientError):
    """The server answered with an error. Codes without a class of their own raise this one."""


class AuthenticationError(ServerError):
    """SRV-007 the connection has not logged in; SRV-008 wrong user or password."""


class AuthenticationLockedError(AuthenticationError):
    """SRV-031 after too many failed logins, the server refuses further ones for a while."""


class PermissionDeniedError(ServerError):
    """SRV-017 the user lacks a permission that the command needs."""


class RateLimitedError(ServerError):
    """SRV-012 too many requests on this connection; nothing was done."""


class QuotaExceededError(ServerError):
    """SRV-013 a key, value, batch or transaction is larger than the server allows.

    The server also sends this code for a write at its memory limit, or at a memory quota.
    """


class TransactionStateError(ServerError):
    """SRV-014 a transaction is already open on the connection; SRV-015 none is open."""


class TransactionExpiredError(ServerError):
    """SRV-034 the transaction was open for too long and is gone."""


class UnsupportedCommandError(ServerError):
    """SRV-016, ENG-017 the command cannot run on this server, or not inside a transaction."""


class InvalidPermissionError(ServerError):
    """SRV-018 the command names a permission that does not exist."""


class AlreadyExistsError(ServerError):
    """SRV-019 user, SRV-021 role: the name is taken."""


class NotFoundError(ServerError):
    """SRV-020 user, SRV-022 role: no such name. A missing key is a result, not an error."""


class ProtectedRoleError(ServerError):
    """SRV-023 the role `admin` can neither be dropped nor lose its permission `admin` on `*`."""


class LastAdminError(ServerError):
    """SRV-024 at least one administrator must remain."""


class PasswordPolicyError(ServerError):
    """SRV-032 the new password is too weak."""


class BackupError(ServerError):
    """A dump could not be written, verified or restored.

    SRV-027 the server refuses the file's path; SRV-029 the dump is damaged; ENG-004, ENG-009 its
    content cannot be read.
    """


class MaintenanceModeError(ServerError):
    """SRV-033 the server refuses writes, since an administrator has turned maintenance on."""


class NotLeaderError(ServerError):
    """SRV-037 this node did not execute the request, usually since it is not the leader."""


class PromotionDeniedError(ServerError):
    """SRV-038 `promote_follower` could not make this node the leader."""


class InvalidIntegerError(ServerError):
    """ENG-015 INCR, DECR or ADD of a value that is no integer."""


class NumericOverflowError(ServerError):
    """ENG-016 INCR, DECR or ADD beyond 64 bits."""


class ConflictError(ServerError):
    """CLI-009 a key was not as a transaction's check or `update` expected. Nothing was applied."""

    items: Sequence[Item] = ()
    """The present state of each checked key, in the order of the checks."""

    @classmethod
    def with_items(cls, items: Sequence[Item]) -> Self:
        """Return a `ConflictError` whose `items` are these states of the checked keys."""
        error = cls.of(ErrorCode.CHECK_FAILED, ErrorCode.CHECK_FAILED.message())
        error.items = items
        return error


class OnceKeyInUseError(ServerError):
    """ENG-018 the key given as `once` holds the outcome of another request, or ordinary data.

    `once`, an argument of `add` and `transaction`, names the key in which the server records a
    request's outcome, so that a repeated request is not applied twice.
    """


class WrongKindError(ServerError):
    """ENG-020 a command for strings, or `Item.value` without `kinds`, was used on a hash.

    ENG-021 the value given to `set_typed` is not a valid encoding of its `kind` (data type).
    """


class StorageError(ServerError):
    """ENG-011, SRV-004, SRV-025, SRV-026 the server's storage failed."""


class UnconfirmedError(ServerError, OutcomeUnknownError):
    """Outcome unknown: ENG-002, SRV-005, SRV-035, SRV-036, the server could not confirm a write.

    It may have been applied, or may still be.
    """


_CLASSES: Final[Mapping[ErrorCode, type[ServerError]]] = MappingProxyType(
    {
        ErrorCode.SERVER_IO_FAILED: StorageError,
        ErrorCode.ENGINE_UNAVAILABLE: UnconfirmedError,
        ErrorCode.AUTH_REQUIRED: AuthenticationError,
        ErrorCode.AUTH_FAILED: AuthenticationError,
        ErrorCode.RATE_LIMITED: RateLimitedError,
        ErrorCode.QUOTA_EXCEEDED: QuotaExceededError,
        ErrorCode.TRANSACTION_ALREADY_ACTIVE: TransactionStateError,
        ErrorCode.NO_TRANSACTION: TransactionStateError,
        ErrorCode.UNSUPPORTED_COMMAND: UnsupportedCommandError,
        ErrorCode.PERMISSION_DENIED: PermissionDeniedError,
        ErrorCode.UNKNOWN_PERMISSION: InvalidPermissionError,
        ErrorCode.USER_EXISTS: AlreadyExistsError,
        ErrorCode.USER_NOT_FOUND: NotFoundError,
        ErrorCode.ROLE_EXISTS: AlreadyExistsError,
        ErrorCode.ROLE_NOT_FOUND: NotFoundError,
        ErrorCode.PROTECTED_ROLE: ProtectedRoleError,
        ErrorCode.LAST_ADMIN: LastAdminError,
        ErrorCode.AUTH_STORE_ENCODING_FAILED: StorageError,
        ErrorCode.AUTH_STORE_DECODING_FAILED: StorageError,
        ErrorCode.BACKUP_PATH_REJECTED: BackupError,
        ErrorCode.BACKUP_VERIFICATION_FAILED: BackupError,
        ErrorCode.LOCKED_OUT: AuthenticationLockedError,
        ErrorCode.PASSWORD_POLICY_VIOLATED: PasswordPolicyError,
        ErrorCode.MAINTENANCE_MODE: MaintenanceModeError,
        ErrorCode.TRANSACTION_EXPIRED: TransactionExpiredError,
        ErrorCode.ACK_TIMEOUT: UnconfirmedError,
        ErrorCode.ACK_UNAVAILABLE: UnconfirmedError,
        ErrorCode.NOT_LEADER: NotLeaderError,
        ErrorCode.PROMOTION_DENIED: PromotionDeniedError,
        ErrorCode.STORAGE_IO_FAILED: UnconfirmedError,
        ErrorCode.SNAPSHOT_DECODING_FAILED: BackupError,
        ErrorCode.UNSUPPORTED_STORAGE_FORMAT: BackupError,
        ErrorCode.INVALID_STORAGE_OPERATION: StorageError,
        ErrorCode.NOT_AN_INTEGER: InvalidIntegerError,
        ErrorCode.NUMERIC_OVERFLOW: NumericOverflowError,
        ErrorCode.UNSUPPORTED_IN_TRANSACTION: UnsupportedCommandError,
        ErrorCode.ONCE_KEY_IN_USE: OnceKeyInUseError,
        ErrorCode.WRONG_KIND: WrongKindError,
        ErrorCode.INVALID_TYPED_VALUE: WrongKindError,
    }
)

_CATALOGUE: Final[Mapping[str, ErrorCode]] = MappingProxyType(
    {error_code.code: error_code for error_code in ErrorCode}
)


def server_error(reply: ErrorReply) -> ServerError:
    """Return the exception for an error reply, by its code. Unknown codes are not retryable."""
    known = _CATALOGUE.get(reply.code)
    if known is None:
        return ServerError(reply.code, reply.name, reply.message)
    error_class = _CLASSES.get(known, ServerError)
    message = reply.message
    if issubclass(error_class, OutcomeUnknownError):
        message = f"{message} (outcome unknown)"
    return error_class(reply.code, reply.name, message, retryable=known.retryable)


def in_transport(message: str) -> str:
    """Return the message of a failure on the way, as the published client words it."""
    return f"transport failure: {message}"


def configuration_error(why: str) -> ConfigurationError:
    """CLI-008 with `why` as the tail of its message."""
    return ConfigurationError.of(
        ErrorCode.INVALID_CLIENT_CONFIGURATION,
        ErrorCode.INVALID_CLIENT_CONFIGURATION.message(detail=why),
    )


def url_error(why: str) -> ConfigurationError:
    """CLI-003 for a URL that does not parse, or whose host cannot be one.

    The catalogue's name for the code speaks of files.
    """
    return ConfigurationError(ErrorCode.CLIENT_IO_FAILED.code, "Invalid Address", why)


def unusable_file(what: str, remedy: str | None = None) -> ConfigurationError:
    """CLI-003 for a file that the caller named: what is wrong with it, and what would help."""
    why = what if remedy is None else f"{what}; {remedy}"
    return ConfigurationError.of(
        ErrorCode.CLIENT_IO_FAILED, ErrorCode.CLIENT_IO_FAILED.message(err=why)
    )


def invalid_file(why: str) -> ConfigurationError:
    """CLI-003 for a file that was read, but whose content is wrong."""
    return ConfigurationError(ErrorCode.CLIENT_IO_FAILED.code, "Unusable File", why)


def connect_error(address: str, why: str, remedy: str) -> ConnectError:
    """CLI-003: the system gave no connection to `address`."""
    message = f"cannot connect to {address}: {why}; {remedy}"
    return ConnectError(
        ErrorCode.CLIENT_IO_FAILED.code, "Connection Failure", message, retryable=True
    )


def transport_error(why: str, *, retryable: bool = True) -> ConnectError:
    """TRN-013: the connection failed before it could be used, for the reason `why`."""
    code = ErrorCode.TRANSPORT_IO_FAILED
    return ConnectError.of(code, in_transport(code.message(err=why)), retryable=retryable)


def wrong_kind(key: str) -> WrongKindError:
    """Return the error for a key that holds a hash, where a string is expected."""
    code = ErrorCode.WRONG_KIND
    return WrongKindError.of(code, code.message(key=key))


def option_conflict(command: str, why: Conflict) -> InvalidCallError:
    """CMD-006: options of one call that exclude each other."""
    return InvalidCallError.of(ErrorCode.CONFLICTING_OPTIONS, why.message(command))


def unsendable(cause: Exception) -> InvalidCallError:
    """Return the error for a command that could not be encoded because of `cause`."""
    code = (
        cause.error_code if isinstance(cause, LocalProtocolError) else ErrorCode.CORRUPTED_PAYLOAD
    )
    error = InvalidCallError.of(code, in_transport(f"{cause} (not sent)"))
    error.__cause__ = cause
    return error
