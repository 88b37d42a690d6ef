"""An etcd, and as much of a client of its gRPC as the benchmarks of this folder need."""

from __future__ import annotations

import asyncio
import base64
import json
import struct
import subprocess
import time
from contextlib import closing, contextmanager
from io import BytesIO
from typing import TYPE_CHECKING, Any, cast
from urllib.request import Request, urlopen

from _load import Group
from _production import PASSWORD, PATTERN, USER

from vaylix_server.testing import free_ports

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from _production import Setup

TIMEOUT_SECONDS = 60
# Of HTTP/2.
_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GOAWAY, _WINDOW = 0, 1, 3, 4, 6, 7, 8
_END_STREAM, _ACK, _END_HEADERS = 1, 1, 4
_STREAM_WINDOW = 4
_FRAME_HEADER = struct.Struct(">BHBBI")
_GRPC_HEADER = struct.Struct(">BI")


class EtcdProcesses:
    """The nodes of an etcd with its defaults, by their numbers. `ports` are those for clients.

    With a `setup`, clients and peers use TLS.
    """

    def __init__(self, directory: Path, count: int, setup: Setup | None = None) -> None:
        ports = free_ports(2 * count)
        self.ports = ports[:count]
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}
        self._directory = directory
        self._setup = setup
        self._peers = [_url(port, setup) for port in ports[count:]]

    def start(self, number: int) -> None:
        """Start a node, the first time or again."""
        client, peer = _url(self.ports[number], self._setup), self._peers[number]
        flags = {
            "name": f"e{number}",
            "data-dir": self._directory / f"e{number}",
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": ",".join(f"e{each}={url}" for each, url in enumerate(self._peers)),
        }
        if self._setup is not None:
            files = ("cert-file", "key-file", "peer-cert-file", "peer-key-file")
            flags |= dict.fromkeys(files, self._setup.identity)
            flags |= {"peer-trusted-ca-file": self._setup.authority, "auth-token-ttl": 86_400}
        command = ["etcd", *(f"--{flag}={value}" for flag, value in flags.items())]
        with (self._directory / f"e{number}.log").open("ab") as output:
            self.nodes[number] = subprocess.Popen(command, stdout=output, stderr=output)

    def close(self) -> None:
        for process in self.nodes.values():
            process.kill()
            process.wait()


@contextmanager
def start_etcd(directory: Path, count: int, setup: Setup | None = None) -> Iterator[Group]:
    """Run an etcd of `count` nodes with its defaults, or with TLS and a user of a prefix."""
    with closing(EtcdProcesses(directory, count, setup)) as etcd:
        for number in range(count):
            etcd.start(number)
        nodes = [(port, etcd.nodes[number].pid) for number, port in enumerate(etcd.ports)]
        leader = find_leader(etcd.ports, setup)
        group = Group("etcd", sorted(nodes, key=lambda node: node[0] != leader))
        if setup is not None:
            group = group._replace(password=_add_user(leader, setup), has_tls=True)
        yield group


def _url(port: int, setup: Setup | None) -> str:
    return f"{'http' if setup is None else 'https'}://127.0.0.1:{port}"


def _post(port: int, setup: Setup | None, path: str, **fields: object) -> dict[str, Any]:
    question = Request(f"{_url(port, setup)}/v3/{path}", data=json.dumps(fields).encode())
    context = None if setup is None else setup.context
    with urlopen(question, timeout=2, context=context) as answer:
        return dict(json.load(answer))


def _add_user(port: int, setup: Setup) -> str:
    """Turn on logins; return the token of a user who may read and write the keys of kvload."""
    for name in ("root", USER):
        _post(port, setup, "auth/user/add", name=name, password=PASSWORD)
        _post(port, setup, "auth/role/add", name=name)
        _post(port, setup, "auth/user/grant", user=name, role=name)
    prefix = PATTERN.removesuffix("*").encode()
    first, end = (base64.b64encode(key).decode() for key in (prefix, prefix + b"\xff"))
    rights = {"permType": "READWRITE", "key": first, "range_end": end}
    _post(port, setup, "auth/role/grant", name=USER, perm=rights)
    _post(port, setup, "auth/enable")
    return str(_post(port, setup, "auth/authenticate", name=USER, password=PASSWORD)["token"])


def find_leader(ports: list[int], setup: Setup | None = None) -> int:
    """Return the port of the leader; raises TimeoutError."""
    end = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < end:
        for port in ports:
            try:
                status = _post(port, setup, "maintenance/status")
            except OSError:
                continue
            if status.get("leader") == status["header"]["member_id"]:
                return port
        time.sleep(0.1)
    raise TimeoutError(f"etcd has no leader within {TIMEOUT_SECONDS} s")


def field(number: int, value: int | bytes) -> bytes:
    """Encode one field of a protocol buffer."""
    if isinstance(value, int):
        return _varint(number << 3) + _varint(value)
    return _varint(number << 3 | 2) + _varint(len(value)) + value


def find_number(message: bytes, *path: int) -> int:
    """Return an integer of nested protocol buffers by the numbers of its fields; 0 if absent."""
    stream = BytesIO(message)
    while stream.tell() < len(message):
        tag, value = _read_varint(stream), _read_varint(stream)
        content = stream.read(value) if tag & 7 else b""
        if tag >> 3 == path[0]:
            return find_number(content, *path[1:]) if path[1:] else value
    return 0


def _read_varint(stream: BytesIO) -> int:
    (digit,) = stream.read(1)
    return digit & 0x7F | (_read_varint(stream) << 7 if digit >> 7 else 0)


def _varint(number: int) -> bytes:
    digits = bytearray()
    while number >> 7:
        digits.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes((*digits, number))


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return _FRAME_HEADER.pack(0, len(payload), kind, flags, stream) + payload


def _text(text: str) -> bytes:
    return bytes((len(text),)) + text.encode()


class GrpcClient(asyncio.Protocol):
    """One connection, which hears only its latest calls.

    Messages fit into a frame, and replies stay encoded.
    """

    def __init__(self) -> None:
        self._input = bytearray()
        self._messages: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._stream = -1
        # For the stream of each of those calls, whether it has had a message.
        self._calls: dict[int, bool] = {}
        # Whether the server stops, and wants no further call on this connection.
        self.is_going_away = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        # The windows of the connection and of each stream are so large that nothing is held back.
        settings = _frame(_SETTINGS, 0, 0, struct.pack(">HI", _STREAM_WINDOW, 2**31 - 1))
        window = _frame(_WINDOW, 0, 0, (2**31 - 2**16).to_bytes(4))
        preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        self.transport.write(preface + settings + window)

    def connection_lost(self, exc: Exception | None) -> None:
        del exc
        self._messages.put_nowait(None)

    def data_received(self, data: bytes) -> None:
        self._input += data
        while len(self._input) >= _FRAME_HEADER.size:
            _, length, kind, flags, stream = _FRAME_HEADER.unpack_from(self._input)
            end = _FRAME_HEADER.size + length
            if len(self._input) < end:
                return
            payload = bytes(self._input[_FRAME_HEADER.size : end])
            del self._input[:end]
            is_end = kind == _RESET or flags & _END_STREAM
            if kind in (_SETTINGS, _PING) and not flags & _ACK:
                self.transport.write(_frame(kind, _ACK, 0, payload if kind == _PING else b""))
            elif kind == _GOAWAY:
                self.is_going_away = True
            elif stream in self._calls and kind == _DATA:
                self._calls[stream] = True
                self._messages.put_nowait(payload[_GRPC_HEADER.size :])
            elif stream in self._calls and is_end and not self._calls[stream]:
                # A call that fails ends without a message.
                self._messages.put_nowait(None)

    def send(self, method: str, *messages: bytes, is_stream: bool = False) -> None:
        """Begin a call, such as `KV/Put`, for each message."""
        package = "v3lockpb" if method.startswith("Lock/") else "etcdserverpb"
        headers = b"\x83\x86\x01%b\x04%b\x0f\x10%b\x00%b%b" % tuple(
            map(_text, ("etcd", f"/{package}.{method}", "application/grpc", "te", "trailers"))
        )
        self._calls, frames = {}, []
        for message in messages:
            self._stream += 2
            self._calls[self._stream] = False
            data = _GRPC_HEADER.pack(0, len(message)) + message
            frames.append(_frame(_HEADERS, _END_HEADERS, self._stream, headers))
            frames.append(_frame(_DATA, 0 if is_stream else _END_STREAM, self._stream, data))
        self.transport.write(b"".join(frames))

    async def receive(self) -> bytes:
        """Return the next message of the calls; raises ConnectionError if one has failed."""
        if (message := await self._messages.get()) is None:
            what = "closed the connection" if self.transport.is_closing() else "refused a call"
            raise ConnectionError(f"etcd has {what}")
        return message

    async def ask(self, method: str, message: bytes) -> bytes:
        self.send(method, message)
        return await self.receive()

    def cancel(self) -> None:
        """End a streaming call."""
        self.transport.write(_frame(_RESET, 0, self._stream, (8).to_bytes(4)))
        self._calls = {}
