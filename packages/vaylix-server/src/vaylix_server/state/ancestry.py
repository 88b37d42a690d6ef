"""Where the data of a directory come from, after `pitr restore` or `cluster recover`.

Both begin a new database in the continuous backup, and neither knows the backup key. So they name
the old directories, and the commands of the backup find the database to which these have uploaded.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_server.state.restore_report import read_restore_report
from vaylix_storage import RealVfs, replace_file_durably
from vaylix_storage.offline.internal import read_identity

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path


_NAME: Final = "ancestry.json"
# Every piece of the backup repeats them.
_SOURCES_MAX: Final = 32


class Ancestry(msgspec.Struct, frozen=True):
    """The Unix time of the command, and the sources of the data, the nearest first.

    A source is the id of a directory or the name of a database, with the last entry taken from it.
    """

    made_ms: int
    sources: dict[str, int]


_DECODE: Final = msgspec.json.Decoder(Ancestry).decode


def read_ancestry(directory: Path) -> Ancestry | None:
    """Return the record of a directory; None without a readable one."""
    try:
        return _DECODE((directory / _NAME).read_bytes())
    except (OSError, msgspec.MsgspecError):
        return None


def record_ancestry(
    source: Path, target: Path, members: Iterable[str], *, sequence: int, now_ms: int
) -> None:
    """Record that the target has the entries of a source up to `sequence`; raises OSError.

    The source may never have uploaded, so its cluster's directories and its own sources follow it.
    """
    sources = dict.fromkeys((read_identity(source, RealVfs()).node_id, *members), sequence)
    earlier = dict(ancestry.sources) if (ancestry := read_ancestry(source)) else {}
    if (report := read_restore_report(source)) is not None:
        earlier.setdefault(report.backup_version.partition("@")[0], report.sequence)
    for name, index in earlier.items():
        sources.setdefault(name, min(index, sequence))
    record = Ancestry(now_ms, dict(islice(sources.items(), _SOURCES_MAX)))
    replace_file_durably(RealVfs(), target / _NAME, msgspec.json.encode(record) + b"\n")
