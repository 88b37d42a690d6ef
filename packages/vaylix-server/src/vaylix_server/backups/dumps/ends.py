"""The source of a dump and the target of a restore: the keyspace, or a data engine."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from vaylix_protocol import ErrorCode, error_reply

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from contextlib import AbstractAsyncContextManager

    from vaylix_protocol import ErrorReply, Reply
    from vaylix_server.access import Permission, Principal, Rights
    from vaylix_server.access.authenticator import Presence
    from vaylix_storage.logical_backup import DocumentWriter
    from vaylix_storage.logical_backup.internal import CheckedDump


class ClientLogin(Protocol):
    """What backups must know of the user of a connection."""

    rights: Rights | None

    @property
    def principal(self) -> Principal:
        """The user as entries of the log name them."""

    def refresh_rights(self) -> None:
        """Apply the changes of users and roles to `rights`."""

    def denial(self) -> ErrorReply:
        """Return the reply to a request that lacks its permission."""


class DumpClient(Protocol):
    """What backups must know of a connection."""

    presence: Callable[[], Presence]

    @property
    def login(self) -> ClientLogin:
        """Its user."""


def authorize_again(client: DumpClient, permission: Permission) -> ErrorReply | None:
    """Return the refusal of a long command whose user has lost a permission on all keys."""
    client.login.refresh_rights()
    if client.login.rights is None:
        return error_reply(ErrorCode.AUTH_REQUIRED)
    return None if client.login.rights.permits_globally(permission) else client.login.denial()


@dataclass(slots=True)
class Dump:
    """The document of all keys at one moment, which is encoded as it is read."""

    writer: DocumentWriter
    # At least the number of its keys; 0 if that is not known.
    key_count: int
    # Returns the next entries, encoded, and their number; None at the end.
    next_text: Callable[[], Awaitable[tuple[bytes, int] | None]]
    # Releases the entries.
    close: Callable[[], None]
    has_ended: bool = False

    async def next_chunk(self) -> bytes | None:
        """Return the next bytes, None at the end. Other tasks run meanwhile."""
        if not self.writer.byte_count:
            return self.writer.begin()
        if self.has_ended:
            return None
        if (text := await self.next_text()) is not None:
            return await asyncio.to_thread(self.writer.feed_text, *text)
        self.has_ended = True
        return self.writer.end()


class DumpSource(Protocol):
    """For the loop's thread."""

    @property
    def size_bytes_min(self) -> int:
        """A size that a dump would exceed."""

    async def backup_refusal(self) -> ErrorReply | None:
        """Wait for earlier writes; refuse unless the data are as new as reads have to be."""

    def exclusive(self) -> AbstractAsyncContextManager[None]:
        """Return the lock under which a dump begins."""

    async def begin(self, client: DumpClient, *, outlasts_lock: bool = False) -> Dump:
        """Begin a dump. Unless it `outlasts_lock`, it must be closed under the lock, too."""


class RestoreTarget(Protocol):
    """For the loop's thread."""

    key_bytes_max: int

    async def now_ms(self) -> int:
        """Return the time that decides which entries of a dump have expired."""

    def unsupported(self) -> ErrorReply | None:
        """Return why no dump at all can be restored here, None if some can."""

    async def refusal(self, dump: CheckedDump) -> ErrorReply | None:
        """Return why the dump cannot be restored here, None if it can."""

    async def restore(self, dump: CheckedDump, client: DumpClient) -> Reply:
        """Replace all keys, and answer with their number."""
