"""What nodes of the library send each other beside Raft, and what their log holds.

Tags and the order of fields are the protocol. `_proposer` has the rules for proposals.
"""

from __future__ import annotations

from typing import Final

import msgspec

from vaylix_node.internal.network.wire import Control, Dialect

# The kind of a batch whose payload is the MessagePack of a list of `CommandSequence`.
COMMANDS: Final = 64
# Bounds count a command as its length plus this, so they limit the number of commands, too.
OVERHEAD_BYTES: Final = 1024
# A run or a batch ends when it has reached this size; the event loop applies it in one go.
BATCH_BYTES: Final = 1024 * 1024


class CommandSequence(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Commands that are numbered from `first` on. `proposer` is random for each start of a node."""

    proposer: bytes
    first: int
    commands: list[bytes]

    @property
    def size_bytes(self) -> int:
        """What the run counts against bounds."""
        return sum(map(len, self.commands)) + OVERHEAD_BYTES * len(self.commands)


class Submit(Control, frozen=True, tag=64):
    """A run for the leader of `term`; an empty one is a probe for lost runs.

    The sender has given up all commands before `floor`. `attempt` counts its retransmissions.
    """

    term: int
    floor: int
    attempt: int
    run: CommandSequence


class Missing(Control, frozen=True, tag=65):
    """The reply to a probe: the leader lacks the commands from `first` on."""

    proposer: bytes
    attempt: int
    first: int


class Committed(Control, frozen=True, tag=66):
    """The entry with commands of the recipient is committed; this saves it a heartbeat interval."""

    index: int
    term: int


class Change(Control, frozen=True, tag=67):
    """Asks the leader to add a member, or without an address to remove one."""

    request_id: bytes
    node_id: str
    address: str | None


class Changed(Control, frozen=True, tag=68):
    """The reply to `Change`. `outcome` is empty after a success; see `_changes` for the others."""

    request_id: bytes
    outcome: str
    reason: str


DIALECT: Final = Dialect(message_types=(Submit, Missing, Committed, Change, Changed))
