"""Stores the flags of Consul where the HTTP port finds them, after the values are stored.

Consul's clients refuse to lock a key without their flags. So a key that has the imported value and
no flags gets them, also from a repeated import. Its holder and its lock index stay.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

import vaylix_protocol as vtp
from vaylix_protocol.consul_keys import META, Meta, meta_of

if TYPE_CHECKING:
    from collections import Counter

    from vaylix_client._transfer.entries import Entry
    from vaylix_client._transfer.server import Server


def store_flags(
    server: Server, entries: list[Entry], remarks: Counter[str], *, overwrites: bool
) -> None:
    """Store the flags of entries, and count the outcomes in `remarks`. Raise `ClientError`."""
    if not server.has_atomic:
        remarks["keys whose flags are not kept, since the server is too old"] += len(entries)
        return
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
