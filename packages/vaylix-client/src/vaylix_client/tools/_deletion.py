"""Counts and deletes the keys below a prefix. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_client._commands.data_commands import DataCommands
from vaylix_client.errors import InvalidCallError, QuotaExceededError
from vaylix_client.tools._requests import retried, scan
from vaylix_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client._connection.steps import Steps

# The default of --max-keys-per-batch. A refused batch is halved.
_BATCH_KEYS: Final = 256


class PrefixDeletion:
    """The deletion of the keys that begin with a literal prefix. It is not atomic.

    `count` and `delete` return an *operation*, which sends nothing until `tools.run` executes it.
    `counted` and `deleted` are the numbers of keys so far, also after an error. Whenever one grows,
    the operation calls the caller's progress function `advance` with the increase. An empty prefix
    raises `InvalidCallError`.
    """

    def __init__(self, prefix: str) -> None:
        if not prefix:
            why = "an empty prefix would delete all keys; name a prefix, or use clear"
            raise InvalidCallError.of(ErrorCode.INVALID_OPTION, why)
        self.prefix = prefix
        self.counted = 0
        self.deleted = 0
        self._batch_keys = _BATCH_KEYS

    def count(self, advance: Callable[[int], None] = lambda _: None) -> Steps[None]:
        """Return the operation that counts the keys."""
        cursor, self.counted = None, 0
        while cursor != 0:
            cursor, keys = yield from scan(self.prefix, cursor or 0)
            self.counted += len(keys)
            advance(len(keys))

    def delete(self, advance: Callable[[int], None] = lambda _: None) -> Steps[None]:
        """Return the operation that deletes the keys, also those written since the count.

        It scans the keys once, so it may miss a key that is created while it runs.
        """
        cursor = None
        while cursor != 0:
            cursor, keys = yield from scan(self.prefix, cursor or 0)
            while batch := keys[: self._batch_keys]:
                try:
                    count = yield from retried(DataCommands.delete(*batch))
                except (QuotaExceededError, InvalidCallError):
                    if len(batch) == 1:
                        raise
                    self._batch_keys = len(batch) // 2
                    continue
                del keys[: len(batch)]
                self.deleted += count
                advance(count)
