"""Keeps the workload `backup-restore` from dumping the keys of others."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable


# The keys of all workloads, and the one that is written to managed servers at their start.
_OWN_KEY: Final = re.compile(
    r"(bench|bench-tx|seed)-[0-9]{6,}|backup:[0-9]+:stable|__bench-leader-probe__"
)


class SharedServerError(Exception):
    """The server has keys of others."""


def refuse_foreign_keys(keys: Iterable[str]) -> None:
    """Raise `SharedServerError` for a key that no workload writes."""
    for key in keys:
        if not _OWN_KEY.fullmatch(key):
            raise SharedServerError(
                f"the server has the foreign key {key[:100]!r}, and backup-restore dumps all keys; "
                "use an empty server, or `vaylix-bench managed-backup-restore`"
            )
