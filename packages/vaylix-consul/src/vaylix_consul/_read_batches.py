"""Joins the small reads that one user makes in a turn of the loop into one READ.

These are the reads ahead of writes, and of GETs that are not native. Without this a PUT costs a
tenth more.

Each request has been admitted by itself, and the READ begins after all of them, so it is
linearizable for each. If it fails, each read is submitted alone, and gets its own outcome.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final, TypeAlias

import vaylix_protocol as vtp
from vaylix_server.wire_protocols import BoundedRead

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.wire_protocols import Client, Submittable

    _Batch: TypeAlias = list[tuple[Client, BoundedRead, Callable[[vtp.Reply], None]]]

# The values of a small read need no reservation of memory.
SMALL_BYTES_MAX: Final = 16 * 1024
_SMALL_KEYS_MAX: Final = 5
_READS_MAX: Final = 32


class ReadBatches:
    """The reads of this turn, by user."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._open: dict[str | None, _Batch] = {}

    def submit(
        self, client: Client, command: Submittable, done: Callable[[vtp.Reply], None]
    ) -> None:
        """Do what `Client.submit` does. A `BoundedRead` must ask for all its values."""
        if (
            type(command) is not BoundedRead
            or command.bytes_max > SMALL_BYTES_MAX
            or len(command.keys) > _SMALL_KEYS_MAX
        ):
            client.submit(command, done)
            return
        if not self._open:
            self._loop.call_soon(self._flush)
        user = client.username
        batch = self._open.setdefault(user, [])
        batch.append((client, command, done))
        if len(batch) == _READS_MAX:
            _submit_together(self._open.pop(user))

    def _flush(self) -> None:
        while self._open:
            _submit_together(self._open.popitem()[1])


def _submit_together(batch: _Batch) -> None:
    client, command, done = batch[0]
    if len(batch) > 1:
        keys = tuple([key for _, read, _ in batch for key in read.keys])
        command = BoundedRead(keys, len(keys), SMALL_BYTES_MAX * len(batch))
        done = partial(_distribute, batch)
    client.submit(command, done)


def _distribute(batch: _Batch, reply: vtp.Reply) -> None:
    end = 0
    for client, read, done in batch:
        if isinstance(reply, vtp.Items):
            start, end = end, end + len(read.keys)
            done(vtp.Items(reply.now_ms, reply.items[start:end]))
        else:
            client.submit(read, done)
