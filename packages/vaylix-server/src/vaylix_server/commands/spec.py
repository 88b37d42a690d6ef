"""The record of a wire command: when it may run, how large it may be, and what answers it.

There are two kinds. A `DataCommand` is translated into a log command, whose `Operation` says all
that admission needs. A `ServerCommand` says it itself, except for the permission, which is in the
`spec` of the wire command. No field has a default, so a new command has to answer every question.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

import vaylix_protocol as vtp
from vaylix_server.commands.actions import Action
from vaylix_server.commands.caller import Caller
from vaylix_storage import commands as log

if TYPE_CHECKING:
    from vaylix_server.limits.quotas import Limits


# Handlers are called once all checks of the request have passed.
Handler: TypeAlias = Callable[[Caller, vtp.Request], Action]
# Gets the log command and the size of the request's payload.
DataHandler: TypeAlias = Callable[[Caller, log.Command, int], Action]


@dataclass(frozen=True, slots=True, kw_only=True)
class DataCommand:
    """A command that the keyspace answers."""

    # The log command that `translate` makes of the wire command.
    logged_as: type[log.Command]
    translate: Callable[[Any], log.Command]
    handle: DataHandler
    # What answers it where a data engine keeps the keys.
    handle_with_engine: DataHandler
    # Copied from the operation, so that admission needs no second lookup.
    since: int
    is_queueable: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerCommand:
    """A command about the connection, users, backups, the node or the cluster."""

    handle: Handler
    # What answers it where a data engine keeps the keys; None if that makes no difference.
    handle_with_engine: Handler | None
    # The fields that are limited like a key, and those that are limited like a value.
    names: Sequence[str]
    values: Sequence[str]
    in_maintenance: bool
    # Whether it can make the data grow, which the memory limit refuses.
    grows: bool
    # The state machine version that it needs, usually for the log command that it writes; or 0.
    since: int

    def fits(self, command: vtp.Command, limits: Limits) -> bool:
        """Return whether the command is within all quotas."""
        return _fit(command, self.names, limits.key_bytes_max) and _fit(
            command, self.values, limits.value_bytes_max
        )


Record: TypeAlias = DataCommand | ServerCommand
Records: TypeAlias = Mapping[type[vtp.Command], Record]


def _fit(command: vtp.Command, fields: Sequence[str], bytes_max: int) -> bool:
    for field in fields:
        content: bytes | str = getattr(command, field)
        if len(content if isinstance(content, bytes) else content.encode()) > bytes_max:
            return False
    return True


def unlogged(
    handle: Handler,
    *,
    in_maintenance: bool,
    names: Sequence[str] = (),
    values: Sequence[str] = (),
    with_engine: Handler | None = None,
    since: int = 0,
) -> ServerCommand:
    """Return the record of a command that writes no log command on keys."""
    return ServerCommand(
        handle=handle,
        handle_with_engine=with_engine,
        names=names,
        values=values,
        in_maintenance=in_maintenance,
        grows=False,
        since=since,
    )
