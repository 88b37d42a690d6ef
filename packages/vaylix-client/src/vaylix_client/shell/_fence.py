"""`--fenced`: writes that the server applies only while the lock of the environment is held."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final, get_args

import click

from vaylix_client.errors import LockLostError
from vaylix_protocol import AtomicPart, ErrorCode, ErrorReply, RevisionGuard

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from vaylix_protocol import Command, Reply


NAME_VARIABLE: Final = "VAYLIX_LOCK_NAME"
TOKEN_VARIABLE: Final = "VAYLIX_LOCK_TOKEN"  # noqa: S105 - the name of a variable
# Not 0, which as a guard would mean that the lock is free.
_TOKEN: Final = re.compile(r"[1-9][0-9]{0,18}")


def fence_of(environment: Mapping[str, str]) -> RevisionGuard:
    """Return the guard for the lock that `lock` has given its command. Raise `click.UsageError`."""
    name, token = environment.get(NAME_VARIABLE), environment.get(TOKEN_VARIABLE, "")
    if not name or not _TOKEN.fullmatch(token):
        raise click.UsageError(
            f"--fenced needs a key in {NAME_VARIABLE} and a positive number in {TOKEN_VARIABLE}; "
            "run it under: vaylix-client lock NAME -- COMMAND"
        )
    return RevisionGuard(os.fsencode(name), int(token))


def exchange_fenced(
    fence: RevisionGuard, command: Command, exchange: Callable[[Command], Reply]
) -> Reply:
    """Send a write under the guard, and return the reply that it would have had without.

    Raise `LockLostError`, and `InvalidCallError` for a command that no guard can cover.
    """
    # Imported here, so that commands without a fence start without its modules.
    from vaylix_client._commands.atomic import atomic_call, invalid_atomic  # noqa: PLC0415

    if not isinstance(command, get_args(AtomicPart)):
        name = command.opcode.name
        raise invalid_atomic(f"--fenced guards single commands that name their keys, unlike {name}")
    call = atomic_call([fence], [command])
    reply = exchange(call.command)
    if isinstance(reply, ErrorReply):
        return reply
    result = call.decode(reply)
    if result.succeeded:
        return result.results[0]
    name = fence.key.decode(errors="backslashreplace")
    raise LockLostError.of(
        ErrorCode.LOCK_LOST,
        f"the write was not applied: this server has no lock '{name}' with the token "
        f"{fence.revision}; the lock was lost or released, or it is on another server",
    )
