"""The same operations on one connection to Vaylix or to etcd, each with the fewest requests."""

from __future__ import annotations

import asyncio
import secrets
from typing import TYPE_CHECKING, TypeAlias

from _etcd import GrpcClient, field

import vaylix_protocol as vtp
from vaylix_protocol.follow import Part, RecordType, Subscription, read_records
from vaylix_server.testing import WireClient

if TYPE_CHECKING:
    from collections.abc import Sequence

    from _load import Target

_OWNER = b"0" * 32 + b":"
_LOCK_TTL = vtp.Expiration(vtp.TimeUnit.MILLISECONDS, 15_000)
_LEASE_SECONDS = 600


class VaylixClient:
    def __init__(self, wire: WireClient) -> None:
        self.wire = wire

    async def ask(self, command: vtp.Command) -> vtp.Reply:
        reply = await self.wire.ask(command)
        assert not isinstance(reply, vtp.ErrorReply), reply
        return reply

    async def put(self, key: bytes, value: bytes) -> None:
        await self.ask(vtp.Set(key, value))

    async def put_each(self, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Send a write for each pair, all in one packet."""
        encode = self.wire.connection.send_request
        requests = (encode(secrets.token_bytes(16), vtp.Set(*pair)) for pair in pairs)
        self.wire.send_bytes(b"".join(requests))
        for _ in pairs:
            reply = await self.wire.receive()
            assert reply == vtp.Ok(), reply

    async def put_all(self, keys: Sequence[bytes], value: bytes) -> None:
        await self.ask(vtp.MSet(tuple((key, value) for key in keys)))

    async def read_prefix(self, prefix: bytes, count: int) -> None:
        page = await self.ask(vtp.ReadPrefix(prefix))
        assert isinstance(page, vtp.ItemPage)
        assert len(page.items) == count

    async def watch(self, name: bytes, *, is_prefix: bool = False) -> None:
        """Ask for later changes only, as a watch of etcd does."""
        self.wire.send(vtp.Follow((Subscription(name, is_prefix, lists=False),)))
        while RecordType.CURRENT not in dict(read_records(await self._next_part())):
            pass

    async def expect(self, value: bytes) -> None:
        """Return when the watched key has this value; the watch goes on."""
        while value not in await self._next_part():
            pass

    async def _next_part(self) -> bytes:
        part: object = await self.wire.receive()
        assert isinstance(part, Part), part
        return part.data

    async def end_watch(self) -> None:
        self.wire.send(vtp.Ping())
        while await self.wire.receive() != vtp.Ok():
            pass
        await self.wire.receive()

    async def lock_and_unlock(self) -> None:
        """Send the requests that `lock` of the Python client sends."""
        write = vtp.Set(b"lock", _OWNER, expiration=_LOCK_TTL)
        taken = await self.ask(vtp.Atomic((vtp.RevisionGuard(b"lock", 0),), (write,)))
        assert isinstance(taken, vtp.AtomicResult)
        assert taken.succeeded
        guards = (vtp.RevisionGuard(b"lock", taken.revision), vtp.ValueGuard(b"lock", _OWNER))
        await self.ask(vtp.Atomic(guards, (vtp.Del((b"lock",)),)))


class EtcdClient:
    """The numbers of fields are those of etcd's rpc.proto."""

    def __init__(self, wire: GrpcClient) -> None:
        self.wire = wire
        self._lease = 0

    async def put(self, key: bytes, value: bytes) -> None:
        await self.wire.ask("KV/Put", field(1, key) + field(2, value))

    async def put_each(self, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Send a write for each pair, all in one packet."""
        self.wire.send("KV/Put", *(field(1, key) + field(2, value) for key, value in pairs))
        for _ in pairs:
            await self.wire.receive()

    async def put_all(self, keys: Sequence[bytes], value: bytes) -> None:
        rest = field(2, value)
        puts = (field(2, field(2, field(1, key) + rest)) for key in keys)
        await self.wire.ask("KV/Txn", b"".join(puts))

    async def read_prefix(self, prefix: bytes, count: int) -> None:
        reply = await self.wire.ask("KV/Range", _range(prefix))
        assert reply.count(prefix) == count

    async def watch(self, name: bytes, *, is_prefix: bool = False) -> None:
        create = field(1, _range(name) if is_prefix else field(1, name))
        self.wire.send("Watch/Watch", create, is_stream=True)
        await self.wire.receive()

    async def expect(self, value: bytes) -> None:
        """Return when the watched key has this value; the watch goes on."""
        event = await self.wire.receive()
        assert value in event

    async def end_watch(self) -> None:
        self.wire.cancel()

    async def lock_and_unlock(self) -> None:
        """Put an absent key under the lease of a session, and delete it."""
        if not self._lease:
            self._lease = 1 + secrets.randbits(60)
            grant = field(1, _LEASE_SECONDS) + field(2, self._lease)
            await self.wire.ask("Lease/LeaseGrant", grant)
        is_absent = field(2, 1) + field(3, b"lock") + field(5, 0)
        put = field(2, field(1, b"lock") + field(2, _OWNER) + field(3, self._lease))
        await self.wire.ask("KV/Txn", field(1, is_absent) + field(2, put))
        deleted = await self.wire.ask("KV/DeleteRange", field(1, b"lock"))
        assert deleted.endswith(field(2, 1))


def _range(prefix: bytes) -> bytes:
    return field(1, prefix) + field(2, prefix[:-1] + bytes((prefix[-1] + 1,)))


Client: TypeAlias = VaylixClient | EtcdClient


async def connect_vaylix(target: Target) -> VaylixClient:
    loop = asyncio.get_running_loop()
    _, wire = await loop.create_connection(WireClient, target.host, int(target.port))
    await wire.say_hello()
    return VaylixClient(wire)


async def connect(target: Target) -> Client:
    if target.protocol != "etcd":
        return await connect_vaylix(target)
    loop = asyncio.get_running_loop()
    return EtcdClient((await loop.create_connection(GrpcClient, target.host, int(target.port)))[1])
