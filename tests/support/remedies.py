"""Faults of the nodes of a `LocalCluster`, and the steps with which an operator repairs them."""

import re
from dataclasses import replace

import vaylix_protocol as vtp
from support.local_cluster import until
from vaylix_protocol.grammar import parse_command
from vaylix_storage.keyspace._entry import make_entry

SHORT_LOG = {"wal_retain_segments": 0, "snapshot_retain": 1}


def address_of(node):
    return f"127.0.0.1:{node.settings.port}"


def corrupt(node):
    """Change the value of `k` in memory."""
    table = node.server.services.keyspace.table
    entry = table.find(b"k", 0)
    table.put(b"k", make_entry(b"bad", entry.version, entry.expires_at_ms, entry.revision))


async def write_and_agree(leader, *nodes):
    assert await leader.ask(vtp.Set(b"k", b"good")) == vtp.Ok()
    index = int((await leader.health())["last_applied_index"])

    async def agree():
        healths = [await node.health() for node in nodes]
        return all(int(each.get("data_agreed_index", 0)) >= index for each in healths)

    await until(agree)


async def restart(node, **settings):
    await node.stop()
    node.settings = replace(node.settings, **settings)
    await node.start()


def printed(text):
    """Return the commands about members that a message names, in its order."""
    return re.findall(r"(?i)CLUSTER (?:REMOVE \w+|JOIN \w+ [\w.]+:\w+)", text)


async def send(node, line):
    return await node.ask(parse_command(line))


async def join(leader, name, address):
    """Add a node, and return when it votes."""
    assert await leader.ask(vtp.ClusterJoin(name, address)) == vtp.Ok()
    await until_voter(leader, name)


async def until_voter(leader, name):
    async def votes():
        return (await leader.fields(vtp.ShowCluster())).get(f"member.{name}.voter") == "true"

    await until(votes)


async def add_copy(cluster, leader, name):
    """Add a voter that gets a snapshot of the present state of the leader."""

    async def has_short_log():
        assert await leader.ask(vtp.Set(b"filler", b"1")) == vtp.Ok()
        assert await leader.ask(vtp.Save()) == vtp.Ok()
        return (
            int((await leader.fields(vtp.Info()))["persistence.oldest_retained_sequence"]) > first
        )

    first = int((await leader.health())["last_applied_index"])
    await until(has_short_log)
    node = await cluster.add(name)
    await join(leader, name, address_of(node))
    await node.wait_for(ready="true")
    return node
