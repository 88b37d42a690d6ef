"""Errors for commands beyond the server's size limits, each with the flag that raises its limit."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from vaylix_protocol import ErrorCode, ErrorReply, error_reply
from vaylix_resp._commands._table import COMMANDS
from vaylix_resp._wire.values import Error, error_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_resp._wire.values import Value

# The server does not say which quota it is.
_OVER_SOME_QUOTA: Final = error_of(error_reply(ErrorCode.QUOTA_EXCEEDED))
# The event loop checks so many arguments in about 20 ms.
_ARGUMENTS_MAX: Final = 65_536


class SizeLimits(Protocol):
    """The server's settings of these names."""

    @property
    def max_keys_per_batch(self) -> int: ...
    @property
    def max_key_bytes(self) -> int: ...
    @property
    def max_value_bytes(self) -> int: ...


def arguments_max(settings: SizeLimits) -> int:
    """Return how many arguments a command may have, with its name; the largest MSET fits."""
    return max(_ARGUMENTS_MAX, 1 + 2 * settings.max_keys_per_batch)


def check_argument_count(arguments: Sequence[bytes], count_max: int) -> None:
    """Raise `Error` for too many arguments; the parser has not kept them all."""
    if len(arguments) > count_max:
        why = f"a command may have {count_max} arguments; send less, or raise --max-keys-per-batch"
        raise error_of(over_quota(why))


def payload_bytes(arguments: list[bytes]) -> int:
    """Return the size that counts against the payload limit; a multibulk command is no smaller."""
    size = 6 * len(arguments)
    for argument in arguments:
        size += len(argument)
    return size


def over_quota(message: str) -> ErrorReply:
    """Return the refusal of something that is too large."""
    return ErrorCode.QUOTA_EXCEEDED.reply(message)


def too_large(what: str, count: int, limit: int, flag: str) -> ErrorReply:
    """Return the refusal of `count` of `what`, which exceed the `limit` that `--max-FLAG` sets."""
    why = f"{count} {what} exceed the limit of {limit}; send less, or raise --max-{flag}"
    return over_quota(why)


def explained(value: Value, arguments: Sequence[bytes], settings: SizeLimits) -> Value:
    """Return a reply as it is, unless it is a refusal by a quota that can be named."""
    if not isinstance(value, Error) or value != _OVER_SOME_QUOTA:
        return value
    command = COMMANDS.get(arguments[0].upper())
    if command is None:
        return value
    keys = command.keys(arguments)
    for what, count, limit, flag in (
        ("keys in a command", len(keys), settings.max_keys_per_batch, "keys-per-batch"),
        ("bytes in a key", max(map(len, keys)), settings.max_key_bytes, "key-bytes"),
        ("bytes in a value", max(map(len, arguments[1:])), settings.max_value_bytes, "value-bytes"),
    ):
        if count > limit:
            return error_of(too_large(what, count, limit, flag))
    return value
