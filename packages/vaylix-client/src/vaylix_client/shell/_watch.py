"""`watch` and `follow`: the states of a key or a prefix, or its changes."""

from __future__ import annotations

import errno
import json
import os
import stat
import sys
import threading
import time
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from vaylix_client._base.platform import wait_for_closed_pipe
from vaylix_client.errors import ClientError, WatchTimeoutError
from vaylix_client.shell._own_commands import NEW_RESET
from vaylix_client.shell._streams import unwritable_output
from vaylix_protocol import Items, OutputMode, make_item
from vaylix_protocol.grammar import format_reply
from vaylix_protocol.internal import listed_name, say

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from vaylix_client._connection.updates import Change
    from vaylix_client._item import Item
    from vaylix_client.blocking import Client, Watch
    from vaylix_client.shell._own_commands import WatchRequest
    from vaylix_client.shell._screen import Screen

T = TypeVar("T")

_CHECK_SECONDS: Final = 0.25
_LOST: Final = "warning: the connection was lost; trying again"


def run_watch(client: Client, request: WatchRequest, screen: Screen) -> None:
    """Show states or changes. It ends by raising: Ctrl-C, a refusal, a closed output."""
    if request.output is not None:
        screen = screen.with_output(OutputMode(request.output))
    with _when_output_closes(client.close):
        try:
            if request.follows:
                _show_changes(client, request, screen)
            elif request.is_prefix:
                for number, items in enumerate(_noting_outages(client.watch_prefix(request.key))):
                    if number:
                        screen.separate()
                    screen.show(_as_reply(items))
            else:
                for item in _noting_outages(client.watch(request.key)):
                    screen.show(_as_reply([item]))
        except ClientError:
            if client.is_closed:
                raise unwritable_output(OSError(errno.EPIPE, "")) from None
            raise


def _noting_outages(watch: Watch[T]) -> Iterator[T]:
    """Yield what a watch delivers. It reconnects silently, so look at it between short waits."""
    has_begun = is_lost = False
    with watch:
        while True:
            try:
                found = [watch.next(_CHECK_SECONDS)]
            except WatchTimeoutError:
                found = []
            is_connected = bool(found) or watch.is_connected
            has_begun |= is_connected
            if has_begun and is_lost == is_connected:
                is_lost = not is_lost
                say(_LOST if is_lost else "connected again")
            yield from found


def _show_changes(client: Client, request: WatchRequest, screen: Screen) -> None:
    follow_prefix = partial(client.follow_prefix, lists=request.lists)
    follow = follow_prefix if request.is_prefix else client.follow
    done, before = request.after
    for update in _noting_outages(follow(request.key, after=before)):
        # Nodes agree on the order only for each key, and a cursor counts lines.
        changes = sorted(update.changes, key=lambda change: change.item.key)
        count = len(changes) if request.lists or not update.is_reset else 0
        for number in range(0 if update.is_reset else done + 1, count + 1):
            change = changes[number - 1] if number else None
            if screen.has_json:
                # Not `before` within a listing: another node might go on from there without one.
                within = NEW_RESET if update.is_reset else f"{number}+{before}"
                cursor = update.cursor if number == count else within
                line = {"type": "change", **_fields(change, update.revision)}
                line.update(number=number, count=count, cursor=cursor)
                screen.write(json.dumps(line, separators=(",", ":")))
            else:
                screen.write(f"{number}/{count} {_text(change, update.revision)}")
        done, before = 0, update.cursor


def _fields(change: Change | None, revision: int) -> dict[str, object]:
    if change is None:
        return {"action": "reset", "revision": revision}
    action, item = change
    fields = {"action": action, "key": item.key, "revision": item.revision or revision}
    if item.has_value:
        (as_read,) = json.loads(format_reply(_as_reply([item]), OutputMode.JSONL))["items"]
        return {**fields, **as_read}
    replaced = {"is_replaced": True} if action == "put" else {}
    return {**fields, **replaced, "expires_at_ms": item.expires_at_ms}


def _text(change: Change | None, revision: int) -> str:
    if change is None:
        return f"RESET, revision={revision}"
    action, item = change
    if item.has_value:
        return f"{action} {format_reply(_as_reply([item]))}"
    replaced = " (value already replaced)" if action == "put" else ""
    ttl = "" if item.ttl is None else f", ttl_ms={round(item.ttl * 1000)}"
    return f"{action} {listed_name(item.key)}{replaced}, revision={item.revision or revision}{ttl}"


def _as_reply(items: list[Item]) -> Items:
    """Return the reply of a READ. Only an item that expires shows the server's time."""
    times = (item.expires_at_ms - round(item.ttl * 1000) for item in items if item.ttl is not None)
    return Items(
        next(times, time.time_ns() // 1_000_000),
        tuple(
            make_item(i.key.encode(), i.value, i.revision, i.expires_at_ms, i.kind) for i in items
        ),
    )


@contextmanager
def _when_output_closes(action: Callable[[], None]) -> Iterator[None]:
    """Call `action` when the reader of a pipe leaves; the next write may be days away."""
    output = _output_pipe()
    if output is None:
        yield
        return
    ended, end = os.pipe()

    def wait() -> None:
        if wait_for_closed_pipe(output, ended):
            action()
        os.close(ended)

    threading.Thread(target=wait, name="vaylix-output", daemon=True).start()
    try:
        yield
    finally:
        os.close(end)


def _output_pipe() -> int | None:
    with suppress(OSError, ValueError):
        if stat.S_ISFIFO(os.fstat(sys.stdout.fileno()).st_mode):
            return sys.stdout.fileno()
    return None
