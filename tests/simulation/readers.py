"""Each kind of linearizable read of one key, on connections that are open before a fault."""

import asyncio
from contextlib import closing
from functools import partial

import vaylix_protocol as vtp
from simulation import ports
from simulation.node import OPERATOR, RefusedError
from simulation.rules import NotYetError, require
from vaylix_client.errors import ClientError

KEY, ABSENT = "latest", 0
_KEY = KEY.encode()
# A command, and the way from its reply to the value.
_READS = (
    (vtp.Read((_KEY,)), lambda reply: reply.items[0].value),
    (vtp.ReadPrefix(_KEY, None, 1), lambda reply: reply.items and reply.items[0].value),
    (vtp.Atomic((), (vtp.Get(_KEY),), None), lambda reply: getattr(reply.results[0], "data", None)),
    (vtp.Get(_KEY), lambda reply: getattr(reply, "data", None)),
)


async def write_next(site):
    """Give the key a new value, and return that."""
    value = next(site.numbers)
    await site.tell_leader(f"set {KEY} {value}")
    return value


async def connect(site, node):
    """Return the readers by name. Each reads once."""
    readers = {"the HTTP port": partial(_read_http, node)}
    for command, value_of in _READS:
        needs_leader = isinstance(command, vtp.Get) and site.flags["follower-mode"] != "serve"
        capability = vtp.Capabilities.LEADER_READS if needs_leader else vtp.Capabilities.KINDS
        client = await node.log_in(OPERATOR, capability)
        readers[type(command).__name__] = partial(_read, node, client, command, value_of)
    for commands in ([f"GET {KEY}"], [f"MGET {KEY}"], ["MULTI", f"GET {KEY}", "EXEC"]):
        redis = await connect_redis(node)
        readers[f"{commands[0]} of the Redis port"] = partial(_read_redis, redis, commands)
    return {f"{name} at {node}": reader for name, reader in readers.items()}


async def connect_redis(node, login=OPERATOR):
    try:
        return await ports.Redis.connect(node, login)
    except ClientError as error:
        raise NotYetError("the Redis port accepts a login", error) from None


async def read_all(readers, value, rule):
    """Require this value or an error of each reader; return whether any has got the value."""

    async def read(name):
        try:
            found = int(await readers[name]() or ABSENT)
        except (RefusedError, ClientError):
            return False
        require(found == value, rule, name, "gives", found, "not", value)
        return True

    return any(await asyncio.gather(*map(read, readers)))


async def _read(node, client, command, value_of):
    with closing(client):
        return value_of(await node.exchange(client, command))


async def _read_redis(redis, commands):
    with closing(redis):
        reply = await redis.call(*commands)
    return reply[0] if isinstance(reply, list) else reply


async def _read_http(node):
    value, _ = await ports.call_http(node, "GET", f"kv/{KEY}?raw")
    return value
