"""Chooses between direct and evaluated hash commands by the size of their hash.

A direct command logs only its fields, but nothing can interrupt it. An evaluation lets other
clients run in between, but logs the whole hash. Both give the same replies.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_protocol import port_commands as port
from vaylix_resp._commands._direct_hashes import FIELDS_MAX
from vaylix_resp._direct.translation import MAP_COMMANDS, direct

if TYPE_CHECKING:
    from collections.abc import Sequence

    import vaylix_protocol as vtp
    from vaylix_resp._commands._direct import Direct
    from vaylix_server.wire_protocols import ServerStatus

# Python lists a hash of this size in about a millisecond.
_LISTED_BYTES_MAX: Final = 128 * 1024
# To log a hash of this size costs less than another sync.
_REWRITTEN_BYTES_MAX: Final = 4096
# The sizes of the hashes of all commands in a transaction. Not Final: tests lower it.
TRANSACTION_BYTES_MAX = 512 * 1024 * 1024
# A transaction may copy each hash once, which takes as long as this many edits.
_EDITS_PER_COPY: Final = 8


def direct_now(arguments: Sequence[bytes], status: ServerStatus) -> Direct | None:
    """Do as `direct` for this server, unless the size of a hash favours an evaluation."""
    found = direct(arguments)
    command = None if found is None else found[0]
    if type(command) is port.MapGet and not command.names:
        return found if is_quick_to_list(status, command.key) else None
    if type(command) is port.MapSet and len(command.words) > 2 * FIELDS_MAX:
        return found if (status.value_bytes(command.key) or 0) > _LISTED_BYTES_MAX else None
    return found


def is_quick_to_list(status: ServerStatus, key: bytes) -> bool:
    """Return whether a hash is known to be small enough for a direct HGETALL."""
    size = status.value_bytes(key)
    return size is not None and size <= _LISTED_BYTES_MAX


def edits_large_hash(arguments: Sequence[bytes], status: ServerStatus) -> bool:
    """Return whether a write to a hash should stay direct among evaluated commands."""
    is_large = (status.value_bytes(arguments[1]) or 0) > _REWRITTEN_BYTES_MAX
    return is_large and direct_now(arguments, status) is not None


def is_too_slow(transaction: vtp.Command, status: ServerStatus) -> bool:
    """Return whether the hashes of a direct transaction would hold up other clients."""
    assert isinstance(transaction, port.ExecEach)
    sizes: dict[bytes, int] = {}
    total = 0
    for part in transaction.commands:
        if isinstance(part, MAP_COMMANDS):
            if part.key not in sizes:
                sizes[part.key] = status.value_bytes(part.key) or 0
                total += _EDITS_PER_COPY * sizes[part.key]
            total += sizes[part.key]
            if isinstance(part, port.MapSet):
                if len(part.words) > 2 * FIELDS_MAX:
                    return True
                sizes[part.key] += sum(map(len, part.words))
            elif isinstance(part, port.MapAdd):
                sizes[part.key] += len(part.name)
    return total > TRANSACTION_BYTES_MAX
