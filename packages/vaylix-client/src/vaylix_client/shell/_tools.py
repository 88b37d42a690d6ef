"""The commands of the shell that `vaylix_client.tools` answers."""

from __future__ import annotations

import time
from dataclasses import asdict
from typing import TYPE_CHECKING, TypeVar

from vaylix_client.internal.locks import HeldLock, find_lock, list_locks
from vaylix_client.shell._progress import progress_bar
from vaylix_client.shell._reports import aligned
from vaylix_client.shell._signals import deferred_interrupt
from vaylix_client.tools import PrefixDeletion, Usage
from vaylix_protocol import CountReply
from vaylix_protocol.internal import listed_name, say

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client._connection.steps import Steps
    from vaylix_client.blocking import Client
    from vaylix_client.shell._own_commands import UsageRequest
    from vaylix_client.shell._screen import Screen

T = TypeVar("T")


def delete_prefix(
    client: Client, prefix: str, screen: Screen, confirm: Callable[[int], bool]
) -> None:
    """Count the keys, and delete them if `confirm` accepts their number."""
    deletion = PrefixDeletion(prefix)
    with progress_bar("Counting", None) as advance:
        _run(client, deletion.count(advance))
    if deletion.counted:
        if not confirm(deletion.counted):
            return
        try:
            with progress_bar("Deleting", deletion.counted) as advance:
                _run(client, deletion.delete(advance))
        except BaseException:
            done = f"{deletion.deleted:,} of {deletion.counted:,}"
            say(f"Stopped after deleting at least {done} keys.")
            raise
    elif "*" in prefix:
        screen.hint("in a prefix, * is a plain character")
    screen.show(CountReply(deletion.deleted))


def show_holder(client: Client, name: str, screen: Screen) -> str | None:
    """Show the holder of a lock, or return why none is known."""
    lock = _run(client, find_lock(name))
    if lock is None:
        return "nobody holds this lock"
    if lock.is_plain_key and lock.holder.ttl is None:
        # It may be a free lock of the HTTP port, which a script waits for.
        return f"the key exists, but names no holder: {lock}"
    screen.show_document({"type": "holder", **_lock_document(lock)}, str(lock))
    return None


def show_holders(client: Client, prefix: str, screen: Screen) -> None:
    """Show the held locks below a prefix."""
    locks, _, note = _run(client, list_locks(prefix))
    rows = [(listed_name(lock.name), str(lock)) for lock in locks]
    document = {"type": "holders", "locks": list(map(_lock_document, locks)), "note": note or None}
    screen.show_document(document, *aligned([("LOCK", "HOLDER"), *rows]))
    screen.hint(note)


def _lock_document(lock: HeldLock) -> dict[str, object]:
    return {**asdict(lock.holder), "name": lock.name, "is_plain_key": lock.is_plain_key}


def show_usage(client: Client, request: UsageRequest, screen: Screen) -> None:
    """Show the tree of a prefix. After Ctrl-C or an error, show the sample so far, and raise."""
    usage, deadline = Usage(request.prefix.decode()), time.monotonic() + request.seconds
    try:
        with progress_bar("Scanning (Ctrl-C: sample)", 100, steps_min=1) as advance:
            while (before := usage.scanned) < 1 and not (before and time.monotonic() > deadline):
                with deferred_interrupt():
                    _run(client, usage.next_page())
                advance(int(100 * usage.scanned) - int(100 * before))
    finally:
        if usage.scanned:
            screen.show_document(_usage_document(usage), *_usage_lines(usage))


def _usage_document(usage: Usage) -> dict[str, object]:
    unknown = ("bytes", "keys_without_expiry", "bytes_without_expiry") if usage.lacks else ()
    return {
        "type": "usage",
        "is_sample": usage.scanned < 1,
        "scanned": usage.scanned,
        "lacks": usage.lacks or None,
        "groups": [asdict(group) | dict.fromkeys(unknown) for group in usage.tree()],
        "largest": [dict(zip(("key", "bytes", "expires"), k, strict=True)) for k in usage.largest],
    }


def _usage_lines(usage: Usage) -> list[str]:
    row = "{:>14}  {:>5}  {:>10}  {:>9}  {}".format
    lines = [row("BYTES", "SHARE", "KEYS", "NO EXPIRY", "PREFIX")]
    for group in usage.tree():
        size = f"{group.bytes:,}" if group.bytes else "-"
        lasting = f"{group.bytes_without_expiry / group.bytes:.0%}" if group.bytes else "-"
        lines.append(
            row(size, f"{usage.share(group):.0%}", f"{group.keys:,}", lasting, group.label)
        )
    if usage.largest:
        lines += ["", f"{'BYTES':>14}  EXPIRES  LARGEST KEYS"]
    for key, count, expires in usage.largest:
        lines.append(f"{count:14,}  {'yes' if expires else 'no':7}  {listed_name(key)}")
    if usage.lacks:
        lines += ["", usage.lacks]
    if usage.scanned < 1:
        lines += ["", f"SAMPLE: these figures cover {usage.scanned:.1%} of the keys."]
    return lines


def _run(client: Client, operation: Steps[T]) -> T:
    return client._run(operation)  # noqa: SLF001 - the same package
