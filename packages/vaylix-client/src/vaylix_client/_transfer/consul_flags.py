"""Stores the flags of Consul where the HTTP port finds them, after the values are stored.

Consul's clients refuse to lock a key without their flags. So a key that has the imported value and
no flags gets them, also from a repeated import. Its holder and its lock index stay.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

import msgspec

import vaylix_protocol as vtp
from vaylix_client.errors import PermissionDeniedError, QuotaExceededError
from vaylix_protocol.consul_keys import META, Meta, meta_of

if TYPE_CHECKING:
    from vaylix_client._transfer.entries import Entry
    from vaylix_client._transfer.server import Server

_NOT_KEPT: Final = "keys whose flags are not kept, since"


def store_flags(server: Server, entries: list[Entry], *, overwrites: bool) -> Counter[str]:
    """Store the flags of entries, and return the counts of the outcomes. Raise `ClientError`.

    Refused flags do not stop an import, since only the HTTP port needs them.
    """
    if not server.has_atomic:
        return Counter({f"{_NOT_KEPT} the server stores no revisions": len(entries)})
    try:
        return _store_all(server, entries, overwrites=overwrites)
    except (PermissionDeniedError, QuotaExceededError) as error:
        if len(entries) > 1:
            return sum(
                (store_flags(server, [e], overwrites=overwrites) for e in entries), Counter()
            )
        if isinstance(error, PermissionDeniedError):
            return Counter([f"{_NOT_KEPT} that needs read and write on KEY*"])
        return Counter([f"{_NOT_KEPT} KEY␛meta exceeds --max-key-bytes or the memory limit"])


def _store_all(server: Server, entries: list[Entry], *, overwrites: bool) -> Counter[str]:
    remarks: Counter[str] = Counter()
    while entries:
        items = list(server.read([each.key + end for each in entries for end in (b"", META)]))
        changes = {}
        for entry, item, stored in zip(entries, items[::2], items[1::2], strict=True):
            meta = meta_of(stored.value) or Meta(0, 0, was_held=False)
            if item.value != entry.value or meta.flags == entry.flags:
                continue
            if meta.flags and not overwrites:
                remarks["already there with other flags (--on-conflict replace changes them)"] += 1
                continue
            value = msgspec.json.encode(msgspec.structs.replace(meta, flags=entry.flags))
            changes[entry] = vtp.Atomic(
                tuple([vtp.RevisionGuard(each.key, each.revision) for each in (item, stored)]),
                (vtp.Set(stored.key, value, keep_ttl=True),),
            )
        entries = list(server.commit(changes))
        remarks["keys that got their flags"] += len(changes) - len(entries)
    return remarks
