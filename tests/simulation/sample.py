"""Keys, users and grants that the operator changes in each way, and then looks for at a node."""

import asyncio
from contextlib import closing, suppress
from functools import partial

import vaylix_protocol as vtp
from simulation import invariants, ports, readers
from simulation.node import LOST, RefusedError
from simulation.rules import NotYetError, eventually, expect, require
from vaylix_client.errors import ClientError
from vaylix_protocol.follow import Part, RecordType, Subscription, read_records

ALREADY_DONE = ("SRV-019", "SRV-020", "SRV-021", "SRV-022")
_PASSWORD, _NEW_PASSWORD = "sample-password-1", "sample-password-2"
_PERMISSION_DENIED = "SRV-017"
_NO_WRITE = "a revoked right permits no write"
_USERS = ("kept", "demoted", "altered", "dropped", "replaced")
# `@` stands for the name of the sample. Each command may be repeated.
_CREATION = (
    "mset @/kept 1 @/changed 1 @/deleted 1 @/expiring 1 @/expired 1 @/old/key 1 @/new/key 1",
    "set @/persisted 1 ex 1000000000",
    "create role @",
    "create role @-dropped",
    "grant permission read on @/old/* to @",
    "grant permission write on @/forbidden/kept to @",
    "grant permission write on @/forbidden/others/* to @",
    *(f"create user @-{user} password {_PASSWORD}" for user in _USERS),
    *(f"grant role @ to @-{user}" for user in _USERS),
)
_CHANGE = (
    "mset @/changed 2 @/added 2",
    "expire @/expiring 1000000000",
    "set @/expired 2 px 1",
    "persist @/persisted",
    "revoke permission read on @/old/* from @",
    "revoke permission write on @/forbidden/kept from @",
    "grant permission read on @/new/* to @",
    "revoke role @ from @-demoted",
    f"alter user @-altered password {_NEW_PASSWORD}",
    "drop user @-dropped",
    "drop user @-replaced",
    f"create user @-replaced password {_NEW_PASSWORD}",
    "grant role @ to @-replaced",
    "drop role @-dropped",
    "del @/deleted",
    "set @/old/key 2",
)


class Sample:
    """It stays in the database, so that checkpoints and backups have each kind of data."""

    def __init__(self, site):
        self._site, self.name = site, f"sample{next(site.numbers)}"
        self._expected = None
        # The connections of its users, by node and user.
        self._sessions = {}
        # By node: connections on which a user waits for a change that follows its revocation.
        self._watchers = {}
        # By node: the same with FOLLOW.
        self._followers = {}
        # By node: functions that each try a write on an open connection of a user.
        self._writers = {}

    async def create(self):
        await self._write(_CREATION, "HSET @/hash kept 1 changed 1")

    async def open_sessions(self, node):
        """Log in and read before the change, so that the node has cached passwords and rights."""
        # A node that does not know the users yet would count failed logins.
        (item,) = (await node.ask(self._read("old"))).items
        for user in _USERS:
            client = await node.log_in((f"{self.name}-{user}", _PASSWORD))
            await node.exchange(client, self._read("old"))
            self._sessions[node, user] = client
        self._writers[node] = await self._connect_writers(node)
        wait = vtp.Wait(vtp.WAIT_MS_MAX, (vtp.Selector(item.key, item.tag),))
        self._watchers[node] = await self._connect_watchers(node, wait)
        if self._site.has_history:
            follow = vtp.Follow((Subscription(f"{self.name}/old/".encode(), True),))
            self._followers[node] = await self._connect_watchers(node, follow)

    async def change(self):
        await self._write(_CHANGE, "HSET @/hash changed 2 added 2")
        self._expected = await eventually(self._state_of_leader)

    async def verify(self, node):
        """Require the changed state; raises `NotYetError` while the node cannot answer."""
        for part, found in (await self._state(node)).items():
            right = self._expected[part]
            require(
                found == right, f"a node has the acknowledged {part}", node, found, "not", right
            )
        for user in ("altered", "dropped", "replaced"):
            await invariants.login_is_refused(node, (f"{self.name}-{user}", _PASSWORD))
        with closing(await node.log_in((f"{self.name}-altered", _NEW_PASSWORD))) as client:
            await self._has_only_the_new_grant(node, client)
        if (client := self._sessions.pop((node, "kept"), None)) and not client.closed.is_set():
            await self._has_only_the_new_grant(node, client)
        await self.verify_revocations(node)

    async def verify_revocations(self, node):
        """The open connections of users that have lost their rights read and write nothing."""
        folders = {"kept": "old", "dropped": "old"}
        folders |= dict.fromkeys(("demoted", "replaced", "altered"), "new")
        await asyncio.gather(
            self._writes_are_refused(node),
            *map(_gets_no_change, self._watchers.pop(node, ())),
            *map(_stream_ends_before_change, self._followers.pop(node, ())),
            *(
                self._refusal(node, self._sessions.pop((node, user)), folder)
                for user, folder in folders.items()
                if (node, user) in self._sessions
            ),
        )

    async def _connect_writers(self, node):
        """Each user writes in another way. A write behind a read would wait for that read."""
        kept, others = f"{self.name}/forbidden/kept", f"{self.name}/forbidden/others"
        commands = {
            "kept": vtp.Set(kept.encode(), b"1"),
            "dropped": vtp.Atomic((), (vtp.Set(f"{others}/dropped".encode(), b"1"),), None),
            "replaced": vtp.parse_command(f"incr {others}/replaced"),
        }
        writers = []
        for user, command in commands.items():
            client = await node.log_in((f"{self.name}-{user}", _PASSWORD))
            writers.append(partial(_try_write, client, partial(node.exchange, client), command))
        redis = await readers.connect_redis(node, (f"{self.name}-demoted", _PASSWORD))
        return [*writers, partial(_try_write, redis, redis.call, f"SET {others}/demoted 1")]

    async def _connect_watchers(self, node, command):
        watchers = []
        for user in ("kept", "demoted", "dropped"):
            client = await node.log_in((f"{self.name}-{user}", _PASSWORD))
            client.send(command)
            watchers.append(client)
        return watchers

    async def _writes_are_refused(self, node):
        async def written_items():
            leader = await self._site.find_leader()
            prefix = f"{self.name}/forbidden/".encode()
            return (await leader.ask(vtp.ReadPrefix(prefix, None, 100))).items

        if writers := self._writers.pop(node, None):
            await asyncio.gather(*(write() for write in writers))
            # An error may leave the outcome open.
            items = await eventually(written_items)
            require(not items, _NO_WRITE, node, items)

    async def _has_only_the_new_grant(self, node, client):
        await node.exchange(client, self._read("new"))
        code = await self._refusal(node, client, "old")
        expect(code in {_PERMISSION_DENIED, LOST}, "a read without a grant is denied", node, code)

    async def _refusal(self, node, client, folder):
        try:
            reply = await node.exchange(client, self._read(folder))
        except RefusedError as error:
            return error.code
        return require(False, "a revoked right permits no read", node, reply)

    def _read(self, folder):
        return vtp.parse_command(f"read {self.name}/{folder}/key")

    async def _write(self, commands, redis_command):
        async def write_hash():
            try:
                with closing(await ports.Redis.connect(await self._site.find_leader())) as redis:
                    await redis.call(redis_command.replace("@", self.name))
            except ClientError as error:
                raise NotYetError("the Redis port writes", error) from None

        await eventually(write_hash)
        for command in commands:
            await self._site.tell_leader(command.replace("@", self.name), done_if=ALREADY_DONE)

    async def _state_of_leader(self):
        return await self._state(await self._site.find_leader())

    async def _state(self, node):
        # This read is linearizable, so the listings after it are current, too.
        page = await node.ask(vtp.ReadPrefix(f"{self.name}/".encode(), None, 100))
        expect(
            not any(0 < each.expires_at_ms < page.now_ms + 2 for each in page.items), "time passes"
        )
        state = {"keys": page.items}
        for part in ("users", "roles"):
            listed = (await node.ask(f"show {part}")).items()
            state[part] = {name: text for name, text in listed if name.split("-")[0] == self.name}
        return state


async def _gets_no_change(client):
    with closing(client), suppress(OSError):
        reply = await asyncio.wait_for(client.receive(), vtp.WAIT_MS_MAX / 1000)
        is_silent = isinstance(reply, vtp.ErrorReply) or not reply.positions
        require(is_silent, "a revoked user gets no later value", reply)


async def _stream_ends_before_change(client):
    """The first value of the key is 1."""
    with closing(client), suppress(OSError):
        async with asyncio.timeout(vtp.WAIT_MS_MAX / 1000):
            while isinstance(part := await client.receive(), Part):
                for kind, content in read_records(part.data):
                    if kind == RecordType.REFUSED:
                        return
                    is_later = kind == RecordType.PUT and content.value != b"1"
                    require(not is_later, "a revoked user gets no later value", content)


async def _try_write(connection, send, command):
    with closing(connection), suppress(RefusedError, ClientError):
        reply = await send(command)
        require(False, _NO_WRITE, command, reply)
