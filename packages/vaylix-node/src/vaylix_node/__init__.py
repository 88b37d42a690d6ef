"""Replicates a Python object with Raft: durable, encrypted, with snapshots and membership changes.

Write a `StateMachine` with `apply`, `snapshot` and `restore`, and run it in a `Node` on each
machine:

    async with Node(Counter(), directory="a", node_id="a", peers=peers, secret=secret) as node:
        value = await node.propose(b"1")
        await node.read_barrier()
"""

from importlib import import_module
from typing import TYPE_CHECKING

from vaylix_node._errors import (
    DirectoryError,
    NodeError,
    NodeStoppedError,
    NotAppliedError,
    OutcomeUnknownError,
    ReadTimeoutError,
)

if TYPE_CHECKING:
    from vaylix_node._blocking import BlockingNode
    from vaylix_node._machine import PersistentStateMachine, StateMachine
    from vaylix_node._node import Node
    from vaylix_node._recovery import Recovery, recover
    from vaylix_node._settings import Tls
    from vaylix_node._status import Role, Status

__all__ = [  # noqa: RUF022 - in the order of the reference
    "Node",
    "BlockingNode",
    "StateMachine",
    "PersistentStateMachine",
    "Tls",
    "Status",
    "Role",
    "recover",
    "Recovery",
    "NodeError",
    "NotAppliedError",
    "NodeStoppedError",
    "OutcomeUnknownError",
    "ReadTimeoutError",
    "DirectoryError",
]

# The command line of the server uses parts of `internal`, and must start without asyncio.
_LAZY_EXPORTS = {
    "Node": "_node",
    "BlockingNode": "_blocking",
    "StateMachine": "_machine",
    "PersistentStateMachine": "_machine",
    "Status": "_status",
    "Role": "_status",
    "recover": "_recovery",
    "Recovery": "_recovery",
    "Tls": "_settings",
}


def __getattr__(name: str) -> object:
    """Return a public name."""
    if name not in _LAZY_EXPORTS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_LAZY_EXPORTS[name]}"), name)
