"""Checks at startup that an object from a plugin has the members of its interface.

The start is refused only for a member without which no server can start, serve and stop. A plugin
that lacks another one works until that member is needed, so it gets a warning.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorCode
from vaylix_server.errors import StartupError
from vaylix_storage import backend as ports

if TYPE_CHECKING:
    from collections.abc import Collection

    from vaylix_server.interfaces import StorageBackend
    from vaylix_server.telemetry.event_log import EventLog


_REMEDY: Final = (
    "add that to the plugin as docs/reference/plugins.md describes, or choose another plugin"
)


def check_members(
    found: object, interface: type, choice: str, essential: Collection[str], log: EventLog | None
) -> None:
    """Raise `StartupError` if `found` lacks an essential member, and warn if it lacks another.

    `choice` is the flag and the name that select the plugin.
    """
    missing = [
        name
        for name in vars(interface)
        # The class is asked first, so that no property is evaluated.
        if not (name.startswith("_") or hasattr(type(found), name) or hasattr(found, name))
    ]
    kind = interface.__name__
    cause = f"{choice}: its {kind} ({type(found).__name__}) lacks {', '.join(missing)}"
    if any(name in essential for name in missing):
        code = ErrorCode.INVALID_ARGUMENTS
        raise StartupError(code.code, code.title, cause, _REMEDY)
    if missing and log is not None:
        log.warning("server.startup", f"{cause}, so operations that need that will fail; {_REMEDY}")


def check_storage(
    storage: ports.Storage, backend: StorageBackend, log: EventLog | None, *, is_member: bool
) -> None:
    """Do the same for the parts of a storage that this server will use; abandon a refused one."""
    choice = f"--storage-backend {backend.name}"
    check_members(storage, ports.Storage, choice, ("log", "snapshots", "disk", "abandon"), None)
    # The stop of a durable storage takes a snapshot.
    snapshot = "create commit archive prune" if backend.is_durable else ""
    disk = "space check_place freed_bytes snapshot_bytes" if backend.is_durable else ""
    group_log = "first_index last_index durable_index hard_state append sync"
    parts: list[tuple[object, type, str]] = [
        (storage.log, ports.LogPort, "last_index size_bytes append sync read"),
        (storage.snapshots, ports.SnapshotPort, f"current open_current {snapshot}"),
        (storage.disk, ports.DiskPort, disk),
    ]
    if is_member:
        parts += [
            (storage.group_log, ports.GroupLogPort, group_log),
            (storage.group_snapshots, ports.GroupSnapshotPort, ""),
            (storage.history, ports.HistoryPort, ""),
        ]
    try:
        for part, interface, essential in parts:
            if part is not None or interface in (ports.LogPort, ports.SnapshotPort):
                check_members(part, interface, choice, essential.split(), log)
    except StartupError:
        storage.abandon()
        raise
