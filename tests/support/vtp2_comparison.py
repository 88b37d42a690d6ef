"""Gives the same input to the native VTP2 codec and to the Python form, and compares them."""

from __future__ import annotations

import importlib
import struct
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

import vaylix_protocol as vtp
import vaylix_storage as storage
from vaylix_server.commands.handlers import atomic, data
from vaylix_server.commands.translate import reply_of
from vaylix_server.wire_protocols import RequestRun
from vaylix_storage import commands as log
from vaylix_storage.operations import is_write, returns_data

if TYPE_CHECKING:
    from collections.abc import Iterable

_RECORDS = {**data.COMMANDS, **atomic.COMMANDS}
_NOT_NATIVE = {
    vtp.Clear,
    vtp.Scan,
    vtp.List,
    vtp.DbSize,
    vtp.Count,
    vtp.Ping,
    vtp.ReadPrefix,
}
_NOW_MS = 1_700_000_000_000


@dataclass(frozen=True, kw_only=True)
class Terms:
    """What the server and the client of a comparison have set."""

    frame_bytes_max: int = vtp.FRAME_BYTES_MAX
    payload_bytes_max: int = 1 << 20
    compression: vtp.Compression = vtp.Compression.NONE
    threshold_bytes: int = 1024
    one_at_a_time: bool = False
    capabilities: vtp.Capabilities = vtp.Capabilities.ALL

    def hello(self) -> bytes:
        settings = vtp.ConnectionSettings(
            capabilities=self.capabilities,
            compression=self.compression,
            max_frame_bytes=self.frame_bytes_max,
        )
        return vtp.Connection(vtp.Role.CLIENT, settings).hello()

    def reference(self) -> vtp.Connection:
        settings = vtp.ConnectionSettings(
            capabilities=self.capabilities, compression_threshold_bytes=self.threshold_bytes
        )
        return vtp.Connection(vtp.Role.SERVER, settings)

    def native(self):
        module = importlib.import_module("vaylix_server.vtp2._native")
        return module.NativeCodec(self.reference(), self.payload_bytes_max, self.threshold_bytes)

    def opened(self):
        """Return a native codec behind its handshake."""
        codec = self.native()
        (hello,) = codec.receive_data(self.hello())
        codec.accept(hello, bytes(16))
        return codec


def _sized(value: bytes) -> bytes:
    return struct.pack(">I", len(value)) + value


def _listed(parts: Iterable[bytes]) -> bytes:
    parts = list(parts)
    return struct.pack(">I", len(parts)) + b"".join(parts)


def _nullable(value: bytes | None) -> bytes:
    return b"\x01" if value is None else b"\x02" + _sized(value)


def _item(item: vtp.Item) -> bytes:
    numbers = struct.pack(">QQ", item.revision, item.expires_at_ms)
    return _sized(item.key) + numbers + _nullable(item.value)


_RESULTS = {
    vtp.Ok: lambda _: b"\x00",
    vtp.NotFound: lambda _: b"\x01",
    vtp.Value: lambda r: _nullable(r.data),
    vtp.Bool: lambda r: struct.pack(">B?", 3, r.value),
    vtp.CountReply: lambda r: struct.pack(">BQ", 4, r.value),
    vtp.Integer: lambda r: struct.pack(">Bq", 5, r.value),
    vtp.Strings: lambda r: b"\x06" + _listed(map(_nullable, r.values)),
    vtp.Sum: lambda r: struct.pack(">Bq?Q", 7, r.value, r.ttl_ms is not None, r.ttl_ms or 0),
    vtp.Items: lambda r: struct.pack(">BQ", 8, r.now_ms) + _listed(map(_item, r.items)),
    vtp.ExecResults: lambda r: b"\x09" + _listed(map(result_of, r.results)),
    vtp.AtomicResult: lambda r: (
        struct.pack(">BQ?Q", 10, r.now_ms, r.succeeded, r.revision)
        + _listed(map(result_of, r.results))
        + _listed(map(_item, r.items))
    ),
}


def result_of(reply: vtp.Reply) -> bytes:
    """Return the result for a reply, in the format of `vaylix_storage.encoded`."""
    return _RESULTS[type(reply)](reply)


def _is_native(request: vtp.Request, terms: Terms) -> bool:
    command = request.command
    return (
        type(command) in _RECORDS.keys() - _NOT_NATIVE
        and getattr(command, "once", None) is None
        and request.metadata.deadline_ms != 0
        and request.payload_bytes <= terms.payload_bytes_max
    )


def _command(requests: list[vtp.Request], terms: Terms) -> log.Command:
    """Return what the Python form makes of one request, or of a transaction."""
    is_transaction = len(requests) > 1
    inner = requests[1:-1] if is_transaction else requests
    assert all(_is_native(request, terms) for request in inner)
    commands = [_RECORDS[type(each.command)].translate(each.command) for each in inner]
    if not is_transaction:
        return commands[0]
    assert (requests[0].command, requests[-1].command) == (vtp.Multi(), vtp.Exec())
    assert all(each.command.spec.queueable for each in inner)
    assert all(each.metadata.sequence is None for each in requests)
    assert all(each.metadata.deadline_ms != 0 for each in requests)
    return log.Exec(tuple(commands))


def _receive(codec, chunks: list[bytes]) -> tuple[list[object], list[int]]:
    """Return all events, and how much was buffered after each chunk."""
    events, buffered = [], []
    for chunk in [*chunks, None]:
        events += codec.receive_eof() if chunk is None else codec.receive_data(chunk)
        while codec.has_more:
            events += codec.receive_data(b"")
        buffered.append(codec.buffered_bytes)
    return events, buffered


class _Comparison:
    def __init__(self, terms: Terms) -> None:
        self.terms = terms
        self.native, self.reference = terms.native(), terms.reference()
        self.native.one_at_a_time = self.reference.one_at_a_time = terms.one_at_a_time
        self.keyspace = storage.Keyspace()

    def check_run(self, run: RequestRun) -> list[vtp.Request]:
        """Compare the commands and the replies of a run; return its requests."""
        groups = [list(run.source.requests(index)) for index in range(run.count)]
        commands = [_command(group, self.terms) for group in groups]
        bytes_max = max(0, self.terms.frame_bytes_max - 17)
        logged = [
            log.Bounded(each, bytes_max) if is_write(each) and returns_data(each) else each
            for each in commands
        ]
        assert run.commands == b"".join(map(msgspec.msgpack.encode, logged))
        results = self.keyspace.apply(logged, _NOW_MS, want_results=True)
        if self.terms.frame_bytes_max >= 1024:  # Otherwise errors may not fit.
            self._check_replies(run, groups, commands, results)
        for index, (request, *others) in enumerate(groups):
            if not others:
                named = (request.request_id, request.command.opcode.name)
                assert run.source.request_ids(index, 1) == [named]
        return [request for group in groups for request in group]

    def _check_replies(self, run, groups, commands, results) -> None:
        bytes_max = self.terms.frame_bytes_max - 17
        expected, sent, waiting, first = [], [], [], 0
        for index, (group, command, result) in enumerate(
            zip(groups, commands, results, strict=True)
        ):
            reply = answer = reply_of(command, result)
            if (size := storage.reply_bytes(result)) > bytes_max:
                code = storage.FailureCode.REPLY_TOO_LARGE
                failure = storage.CommandFailure(code, reply_bytes=size, reply_bytes_max=bytes_max)
                answer = reply_of(command, failure)
            opening = [vtp.Ok(), *[vtp.Value(b"QUEUED")] * len(group)][: len(group) - 1]
            for request, each in zip(group, [*opening, answer], strict=True):
                expected.append(self.reference.send_reply(request.request_id, each))
            is_value = isinstance(command, log.Get) and isinstance(reply, vtp.Value)
            if is_value and 0 < len(reply.data) <= run.source.plain_value_bytes_max:
                parts = run.source.frame_values(index, [memoryview(reply.data)])
                assert b"".join(parts) == expected[-1]
            if isinstance(reply, vtp.ErrorReply):
                sent.append(run.source.send_results(first, b"".join(waiting)))
                sent.append(run.source.send_reply(index, reply))
                waiting, first = [], index + 1
            else:
                waiting.append(result_of(reply))
        sent.append(run.source.send_results(first, b"".join(waiting)))
        assert b"".join(sent) == b"".join(expected)


def _comparable(event: object) -> object:
    return str(event.error) if isinstance(event, vtp.ConnectionBroken) else event


def compare(chunks: list[bytes], terms: Terms) -> list[object]:
    """Assert equal events, log commands and reply frames; return the native events.

    The chunks begin with `terms.hello()`, or with a wrong hello.
    """
    comparison = _Comparison(terms)
    expected, buffered = _receive(comparison.reference, chunks)
    events, native_buffered = _receive(comparison.native, chunks)
    assert native_buffered == buffered
    flat: list[object] = []
    for event in events:
        if isinstance(event, RequestRun):
            assert not terms.one_at_a_time
            flat += comparison.check_run(event)
            continue
        flat.append(event)
        if isinstance(event, vtp.ClientHello):
            hello = comparison.reference.accept(event, bytes(16))
            assert comparison.native.accept(event, bytes(16)) == hello
        elif isinstance(event, vtp.Request) and not terms.one_at_a_time:
            assert not _is_native(event, terms), "the native path has missed a request"
    assert list(map(_comparable, flat)) == list(map(_comparable, expected))
    return events
