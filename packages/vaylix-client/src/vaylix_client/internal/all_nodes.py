"""Combines the replies of several nodes to a command that each answers for itself. Pure.

Each node has its own lockouts and its own configuration file. So shell and console send SHOW LOCKS,
UNLOCK USER and RELOAD SETTINGS to several.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_client._call import call_of, text_entries
from vaylix_protocol import CountReply, Entries, ErrorCode, ReloadSettings, ShowLocks, UnlockUser

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from vaylix_client._call import Call
    from vaylix_client.reports import NodeReply
    from vaylix_protocol import Command, Reply


COMMANDS: Final = (ReloadSettings, ShowLocks, UnlockUser)
_UNNAMED: Final = "name this server in the URL"


class Combined(NamedTuple):
    """`remark` names the nodes with lockouts, and `warning` those without a reply."""

    reply: Reply
    remark: str
    warning: str


def reply_seconds(command: Command | None) -> float:
    """Return how long to wait for one of several nodes. A reload may count millions of keys."""
    return 60.0 if isinstance(command, ReloadSettings) else 5.0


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
    from vaylix_client.reports import NodeReply  # noqa: PLC0415 - slow to load

    missing = [each for each in listed if each not in named] if len(listed) > len(named) else []
    return [NodeReply(address, {}, {}, _UNNAMED) for address in missing]


def combine(command: Command, replies: Sequence[NodeReply]) -> Combined:
    """Add up ended lockouts, list each lockout with its longest time, or list the reloads."""
    if isinstance(command, ReloadSettings):
        return _combine_reloads(replies)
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


def _combine_reloads(replies: Sequence[NodeReply]) -> Combined:
    """Put the node's name before each entry. If a node that was asked has failed, so does this."""
    missed = "; ".join(
        f"not reloaded at {one.node}: {one.failure}" for one in replies if one.failure
    )
    entries = {f"{one.node}.{name}": text for one in replies for name, text in one.entries.items()}
    if all(one.failure in {"", _UNNAMED} for one in replies):
        pairs = tuple((name.encode(), text.encode()) for name, text in entries.items())
        return Combined(Entries(pairs), "", missed)
    parts = [missed, *(f"{name}={text}" for name, text in entries.items())]
    if any("password" in one.entries.get("applied", "").split(",") for one in replies):
        parts.append("if your own password has changed, repeat the command with the new one")
    return Combined(ErrorCode.INVALID_ARGUMENTS.reply("; ".join(parts)), "", "")
