"""What `vaylix backup restore` records in the directory that it makes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from pathlib import Path


class RestoreReport(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `restore.json`. `backup_version` names the database as it was listed then."""

    backup_version: str
    chain: str
    sequence: int
    time: str


_DECODE_REPORT: Final = msgspec.json.Decoder(RestoreReport).decode


def read_restore_report(data_dir: Path) -> RestoreReport | None:
    """Return the report of a directory; None unless it was restored from a continuous backup."""
    try:
        return _DECODE_REPORT((data_dir / "restore.json").read_bytes())
    except (OSError, msgspec.MsgspecError):
        return None
