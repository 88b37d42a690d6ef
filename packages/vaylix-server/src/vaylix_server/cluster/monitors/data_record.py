"""What the comparison of data keeps in the data directory, for the next start."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_node import DirectoryError
from vaylix_storage import RealVfs, replace_file_durably

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_node.internal.members.state import ClusterState


AGREED_NAME: Final = "data-agreed.json"
DIVERGED_NAME: Final = "data-diverged.json"
_COPIED_NAME: Final = "data-copied"


class DataRecord(msgspec.Struct, frozen=True):
    """The entry of the last agreement, and the last one that was applied when this was written."""

    cluster_id: str
    agreed_index: int
    applied_index: int

    def write(self, path: Path) -> None:
        """Store it durably; raises OSError or StorageError."""
        replace_file_durably(RealVfs(), path, msgspec.json.encode(self) + b"\n")


_DECODE_RECORD: Final = msgspec.json.Decoder(DataRecord).decode


def read_record(path: Path, state: ClusterState | None) -> DataRecord | None:
    """Return the record, unless it is of an earlier cluster; raises `DirectoryError`."""
    try:
        record = _DECODE_RECORD(path.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError) as error:
        raise DirectoryError(
            f"{path} cannot be read: {error}",
            "replace the node if its earlier log reports data_diverged; otherwise delete the file",
        ) from error
    return record if state is not None and record.cluster_id == state.cluster_id else None


class CopyMark:
    """An empty file that marks the data of this node as a copy of another node's."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / _COPIED_NAME
        # The first entry whose digest is that of the copy; None without the mark.
        self.index = 0 if self._path.exists() else None

    def set(self, index: int) -> None:
        """Mark the data from an entry on, durably; raises OSError or StorageError."""
        self.index = max(index, self.index or 0)
        replace_file_durably(RealVfs(), self._path, b"")

    def clear(self) -> None:
        """Remove the mark. If the file stays, the next start only waits for another round."""
        self.index = None
        with suppress(OSError):
            self._path.unlink()
