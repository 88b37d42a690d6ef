"""What the commands without keys are, and what they work on."""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

import vaylix_protocol as vtp
from vaylix_resp._wire.values import Encoded, Error, Value, encode, quoted

if TYPE_CHECKING:
    from vaylix_server import Settings
    from vaylix_server.wire_protocols import Client, ServerStatus

# Yields requests one at a time, is sent the reply to each, and returns the reply for the client.
Exchange: TypeAlias = Generator[vtp.Command, vtp.Reply, Value]


@dataclass(slots=True)
class Connection:
    """A client, and what it has chosen. Only an `Exchange` may change `version`."""

    client: Client
    settings: Settings
    status: ServerStatus
    # None if the storage backend is not durable.
    sync_policy: object
    version: int = 2
    name: bytes | None = None
    database: int = 0

    def rename(self, name: bytes | None) -> None:
        """Take a checked name, also for the listings of the server."""
        self.name = name
        self.status.name_client(self.client, (name or b"").decode())

    @property
    def has_log(self) -> bool:
        """Whether writes reach a log on disk, which Redis calls the append-only file."""
        return self.sync_policy is not None


@dataclass(frozen=True, slots=True)
class KeylessCommand:
    """A command with arity and flags as in COMMAND INFO. Its function may raise `Error`.

    `answer` needs nothing of the server. An `exchange` begins when all earlier commands are
    answered, and later ones wait for it. A command with neither is routed by the codec.
    """

    name: str
    arity: int
    group: str
    flags: tuple[str, ...] = ()
    answer: Callable[[Connection, list[bytes]], Value] | None = None
    exchange: Callable[[Connection, list[bytes]], Exchange] | None = None

    @property
    def needs_login(self) -> bool:
        """Whether a client that has not logged in gets NOAUTH."""
        return "no_auth" not in self.flags

    @property
    def needs_data(self) -> bool:
        """Whether it reads or writes keys, and so waits for a failover to end."""
        return "readonly" in self.flags or "write" in self.flags


def pre_encoded(value: Value) -> Encoded:
    """Return a long reply as bytes, so that an EXEC with thousands of them only joins them."""
    return Encoded(encode(value, 2), encode(value, 3))


def unknown_subcommand(arguments: list[bytes], offered: str) -> Error:
    """Return the error for a subcommand that does not exist here, or not with these arguments."""
    return Error(
        f"ERR unknown subcommand or wrong number of arguments for {quoted(arguments[1])}; "
        f"Vaylix has {offered}"
    )
