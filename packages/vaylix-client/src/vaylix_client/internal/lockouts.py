"""Combines the replies of several nodes to SHOW LOCKS or UNLOCK USER. Pure.

Each node has its own lockouts, and an application may log in at any node. So shell and console
send both commands to several. The combined reply has the form of a single node's reply.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_client._call import call_of, text_entries
from vaylix_client.reports import NodeReply
from vaylix_protocol import CountReply, Entries, ShowLocks, UnlockUser

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from vaylix_client._call import Call
    from vaylix_protocol import Command, Reply


COMMANDS: Final = (ShowLocks, UnlockUser)


class Combined(NamedTuple):
    """`remark` names the nodes with lockouts, and `warning` those without a reply."""

    reply: Reply
    remark: str
    warning: str


def node_call(command: Command) -> Call[dict[str, str]]:
    """Return the call whose result is the `entries` of a node for `combine`."""
    return call_of(command, _fields)


def _fields(reply: Reply) -> dict[str, str]:
    if isinstance(reply, CountReply):
        return {"count": str(reply.value)} if reply.value else {}
    return text_entries(reply)


def unnamed_servers(listed: Collection[str], named: Collection[str]) -> list[NodeReply]:
    """Return a failure for each address of a cluster or data engine that the user has not named.

    No client connects there: write access to the list of an engine would then reveal the password.
    A named address may be spelled otherwise, so only a longer list shows a missing one.
    """
    missing = [each for each in listed if each not in named] if len(listed) > len(named) else []
    return [NodeReply(address, {}, {}, "name this server in the URL") for address in missing]


def combine(command: Command, replies: Sequence[NodeReply]) -> Combined:
    """Add up the ended lockouts, or list each lockout with its longest remaining time."""
    entries = [pair for reply in replies for pair in reply.entries.items()]
    reply: Reply
    if isinstance(command, UnlockUser):
        reply = CountReply(sum(int(count) for _, count in entries))
        found, missed = "unlocked at", "not unlocked at"
    else:
        # The values are `seconds=N`, so the longest of them has the largest number.
        longest = dict(sorted(entries, key=lambda pair: (pair[0], len(pair[1]), pair[1])))
        reply = Entries(tuple((name.encode(), text.encode()) for name, text in longest.items()))
        found, missed = "lockouts at", "lockouts unknown at"
    nodes = ", ".join(each.node for each in replies if each.entries)
    failures = (f"{missed} {each.node}: {each.failure}" for each in replies if each.failure)
    return Combined(reply, nodes and f"{found} {nodes}", "; ".join(failures))
