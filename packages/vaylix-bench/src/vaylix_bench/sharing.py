"""Keeps the workload `backup-restore` off a server that others use.

RESTORE replaces all keys, and takes no condition. A check of the keys alone would miss a write that
arrives between the check and the restore. So no other client may be connected either. That leaves
the clients that connect and write within this gap, and those of other nodes.
"""

from __future__ import annotations

import asyncio
import re
from typing import TYPE_CHECKING, Final

from vaylix_bench.plan import CLIENT_NAME
from vaylix_protocol.clients import client_fields

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_client import Client


# The keys of all workloads, and the one that is written to managed servers at their start.
_OWN_KEY: Final = re.compile(
    r"(bench|bench-tx|seed)-[0-9]{6,}|backup:[0-9]+:stable|__bench-leader-probe__"
)
_PAGE_KEYS: Final = 1000
# A health check leaves within 20 of these pauses.
_PAUSES_MAX: Final = 20
_PAUSE_SECONDS: Final = 0.1


class SharedServerError(Exception):
    """The server has keys or clients of others."""

    def __init__(self, found: str) -> None:
        super().__init__(
            f"the server has {found}, and backup-restore would undo the writes of others; use an "
            "empty server without clients, or `vaylix-bench managed-backup-restore`"
        )


def refuse_foreign_keys(keys: Iterable[str]) -> None:
    """Raise `SharedServerError` for a key that no workload writes."""
    for key in keys:
        if not _OWN_KEY.fullmatch(key):
            raise SharedServerError(f"the foreign key {key[:100]!r}")


async def refuse_shared_server(client: Client) -> None:
    """Raise `SharedServerError` unless all connections and keys are those of vaylix-bench."""
    pauses = 0
    while other := await _other_client(client):
        if (pauses := pauses + 1) > _PAUSES_MAX:
            break
        await asyncio.sleep(_PAUSE_SECONDS)
    # After the clients, since one of them may have written before it left.
    async for key in client.scan(count=_PAGE_KEYS):
        refuse_foreign_keys([key])
    if other:
        raise SharedServerError(f"another client at {other.get('address')}")


async def _other_client(client: Client) -> dict[str, str] | None:
    clients = map(client_fields, (await client.show_clients()).values())
    return next((each for each in clients if each.get("name") != CLIENT_NAME), None)
