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
    from vaylix_node._node import Node
    from vaylix_node._replica import StateMachine
    from vaylix_node._settings import Tls

__all__ = [  # noqa: RUF022 - in the order of the reference
    "Node",
    "StateMachine",
    "Tls",
    "NodeError",
    "NotAppliedError",
    "NodeStoppedError",
    "OutcomeUnknownError",
    "ReadTimeoutError",
    "DirectoryError",
]

# The command line of the server uses parts of `internal`, and must start without asyncio.
_LAZY_EXPORTS = {"Node": "_node", "StateMachine": "_replica", "Tls": "_settings"}


def __getattr__(name: str) -> object:
    """Return a public name."""
    if name not in _LAZY_EXPORTS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_LAZY_EXPORTS[name]}"), name)
