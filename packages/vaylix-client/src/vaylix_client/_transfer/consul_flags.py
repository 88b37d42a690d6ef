"""Stores the flags of Consul where the HTTP port finds them, after the values are stored.

Consul's clients refuse to lock a key without their flags. So a key that has the imported value and
no flags gets them, also from a repeated import. Its holder and its lock index stay.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

import vaylix_protocol as vtp
from vaylix_client._transfer.entries import CONFLICT, Omission
from vaylix_client.errors import PermissionDeniedError, QuotaExceededError
from vaylix_protocol.consul_keys import META, Meta, meta_of

if TYPE_CHECKING:
    from vaylix_client._transfer.entries import Entry, Source
    from vaylix_client._transfer.server import Server

_NOT_KEPT: Final = "keys whose flags are not kept, since"
_OTHER_FLAGS: Final = Omission("keys that keep their other flags", CONFLICT.option)
_DENIED: Final = Omission(f"{_NOT_KEPT} that needs read and write on KEY*")
_TOO_LARGE: Final = Omission(f"{_NOT_KEPT} KEY␛meta exceeds --max-key-bytes or the memory limit")


def store_flags(
    server: Server, entries: list[Entry], source: Source, *, overwrites: bool, is_dry: bool
) -> None:
    """Store the flags of entries, and count the outcomes in the source. Raise `ClientError`."""
    if not server.has_atomic:
        # Nothing is lost: only the HTTP port shows flags, and it needs revisions, too.
        source.remarks[f"{_NOT_KEPT} the server stores no revisions"] += len(entries)
        return
    try:
        _store_all(server, entries, source, overwrites=overwrites, is_dry=is_dry)
    except (PermissionDeniedError, QuotaExceededError) as error:
        if len(entries) == 1:
            is_denied = isinstance(error, PermissionDeniedError)
            source.omissions[_DENIED if is_denied else _TOO_LARGE] += 1
            return
        for entry in entries:
            store_flags(server, [entry], source, overwrites=overwrites, is_dry=is_dry)


def _store_all(
    server: Server, entries: list[Entry], source: Source, *, overwrites: bool, is_dry: bool
) -> None:
    conflicts = 0
    while entries:
        items = list(server.read([each.key + end for each in entries for end in (b"", META)]))
        changes = {}
        for entry, item, stored in zip(entries, items[::2], items[1::2], strict=True):
            meta = meta_of(stored.value) or Meta(0, 0, was_held=False)
            # A dry run has not stored the value, but flags can outlast their key.
            has_value = item.value == entry.value or (is_dry and item.value is None)
            if not has_value or meta.flags == entry.flags:
                continue
            if meta.flags and not overwrites:
                conflicts += 1
                continue
            value = msgspec.json.encode(msgspec.structs.replace(meta, flags=entry.flags))
            changes[entry] = vtp.Atomic(
                tuple([vtp.RevisionGuard(each.key, each.revision) for each in (item, stored)]),
                (vtp.Set(stored.key, value, keep_ttl=True),),
            )
        entries = [] if is_dry else list(server.commit(changes))
        source.remarks["keys that got their flags"] += len(changes) - len(entries)
    source.omissions[_OTHER_FLAGS] += conflicts
