"""`watch`: the state of a key or a prefix, now and after each change."""

from __future__ import annotations

import errno
import os
import stat
import sys
import threading
import time
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING

from vaylix_client._base.platform import wait_for_closed_pipe
from vaylix_client.errors import ClientError
from vaylix_client.shell._streams import unwritable_output
from vaylix_protocol import Items, OutputMode, make_item

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from vaylix_client._item import Item
    from vaylix_client.blocking import Client
    from vaylix_client.shell._own_commands import WatchRequest
    from vaylix_client.shell._screen import Screen


def show_states(client: Client, request: WatchRequest, screen: Screen) -> None:
    """Show one state after the other. It ends by raising: Ctrl-C, a refusal, a closed output."""
    if request.output is not None:
        screen = screen.with_output(OutputMode(request.output))
    states: Generator[Item | list[Item], None, None] = (
        client.watch_prefix(request.key) if request.is_prefix else client.watch(request.key)
    )
    with _when_output_closes(client.close), closing(states):
        try:
            for number, state in enumerate(states):
                if number and request.is_prefix:
                    screen.separate()
                screen.show(_as_reply(state if isinstance(state, list) else [state]))
        except ClientError:
            if client.is_closed:
                raise unwritable_output(OSError(errno.EPIPE, "")) from None
            raise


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
