"""The point-in-time recovery of a store; see `Store.restore_to_point`."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from vaylix_storage._names import KEY_NAME
from vaylix_storage._real_vfs import RealVfs
from vaylix_storage.keys._key_providers import FileKeyProvider
from vaylix_storage.offline.pitr import Point, RestoreOptions, restore
from vaylix_storage.offline.pitr._coverage import ShortSourceError
from vaylix_storage.offline.pitr._restore import inherited_key_file
from vaylix_storage.store._clock import system_clock_ms
from vaylix_storage.store._state import recovery_epilogue

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage.keys._key_providers import KeyProvider


def restore_store(
    source: Path,
    target: Path,
    *,
    sequence: int | None,
    timestamp_ms: int | None,
    provider: KeyProvider | None,
    target_provider: KeyProvider | None,
    archive: Path | None,
    strict: bool,
) -> int:
    """Build the target, and return the last restored entry. Raises StorageError."""
    vfs, now_ms = RealVfs(), system_clock_ms()
    provider = provider or FileKeyProvider(source / KEY_NAME, vfs=vfs)
    key_file = provider.path if isinstance(provider, FileKeyProvider) else None
    if key_file is None or inherited_key_file(key_file, source, target, vfs):
        target_provider = target_provider or provider
    epilogue = partial(recovery_epilogue, now_ms=now_ms)
    try:
        return restore(
            source,
            target,
            Point(sequence, timestamp_ms),
            vfs=vfs,
            provider=provider,
            target_provider=lambda at: target_provider or FileKeyProvider(at / KEY_NAME, vfs=vfs),
            options=RestoreOptions(
                now_ms=now_ms, archive=archive, strict=strict, epilogue=epilogue
            ),
        ).sequence
    except ShortSourceError as error:
        # The remedy names flags of the command line.
        name = "timestamp_ms" if error.whole.sequence is None else "sequence"
        error.remedy = f"{name}={getattr(error.whole, name)} restores all that the source has"
        raise
