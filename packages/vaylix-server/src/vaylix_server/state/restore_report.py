"""What `vaylix backup restore` records in the directory that it makes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_storage import RealVfs, replace_file_durably
from vaylix_storage.offline.internal import REPORT_NAME

if TYPE_CHECKING:
    from pathlib import Path


class RestoreReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The content of `restore.json`. `backup_version` names the database as it was listed then."""

    backup_version: str
    chain: str
    sequence: int
    time: str
    # The id of the storage that was filled, if a plugin's backend keeps it.
    node_id: str | None = None


_DECODE_REPORT: Final = msgspec.json.Decoder(RestoreReport).decode


def read_restore_report(data_dir: Path) -> RestoreReport | None:
    """Return the report of a directory; None unless it was restored from a continuous backup."""
    try:
        return _DECODE_REPORT((data_dir / REPORT_NAME).read_bytes())
    except (OSError, msgspec.MsgspecError):
        return None


def write_restore_report(data_dir: Path, report: RestoreReport) -> None:
    """Replace the report of a directory; raises OSError."""
    content = msgspec.json.format(msgspec.json.encode(report)) + b"\n"
    replace_file_durably(RealVfs(), data_dir / REPORT_NAME, content)
