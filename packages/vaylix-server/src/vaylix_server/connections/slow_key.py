"""Finds the key of a slow command. The search waits until then, since it decodes the command."""

from typing import Any, Final, cast

import msgspec

from vaylix_protocol import KEY_BYTES_MAX, CommandBase
from vaylix_server.commands.spec import DataCommand
from vaylix_server.commands.table import record_of
from vaylix_server.state.keyspace_payload import array_start
from vaylix_server.write.run import Run
from vaylix_server.write.run_cursor import RunCursor
from vaylix_storage.commands import Command
from vaylix_storage.encoded import Span
from vaylix_storage.operations import keys_of

_DECODE: Final = msgspec.msgpack.Decoder(Command).decode
_SPLIT: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def first_key(subject: Any) -> bytes:  # noqa: ANN401
    """Return the first key of the last command of `subject`, or nothing.

    That is a run, a span, a cursor with one command, a client's command, or the keys themselves.
    """
    try:
        if isinstance(subject, Run):
            subject = keys_of(subject.commands[-1]) if subject.span is None else subject.span
        if isinstance(subject, Span):
            # Only the last is decoded, since every run is slow in an overload.
            subject = keys_of(_DECODE(_SPLIT(array_start(subject.count) + subject.encoded())[-1]))
        elif isinstance(subject, RunCursor):
            subject = keys_of(_DECODE(subject.commands))
        elif isinstance(subject, CommandBase):
            record = record_of(cast("Any", type(subject)))
            subject = keys_of(record.translate(subject)) if isinstance(record, DataCommand) else ()
        return bytes(next(iter(subject or ()), b"")[:KEY_BYTES_MAX])
    except Exception:  # noqa: BLE001 - no memory, or an invalid request: it still gets its reply.
        return b""
