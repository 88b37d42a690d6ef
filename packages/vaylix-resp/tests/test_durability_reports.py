"""WAIT, WAITAOF and `appendfsync` report the syncs that happen, not those that a flag asks for."""

import asyncio
from contextlib import closing
from dataclasses import replace

import pytest

from support.local_cluster import LocalCluster
from support.resp import RespClient, RespServer
from vaylix_server.hookspecs import hookimpl
from vaylix_server.interfaces import StorageBackend
from vaylix_server.settings import Settings
from vaylix_server.testing import free_ports, serve_in_memory
from vaylix_storage.backend import memory_storage

COMMANDS = ("SET k v", "WAIT 1 0", "WAITAOF 0 1 0", "CONFIG GET appendfsync")


@pytest.mark.medium
@pytest.mark.parametrize(("mode", "others"), [("local", 1), ("majority", 1), ("all", 2)])
async def test_each_node_of_a_cluster_reports_its_syncs_whatever_the_flag(tmp_path, mode, others):
    cluster = LocalCluster(tmp_path, wal_sync="flush", write_ack_mode=mode)
    ports = dict(zip(cluster.nodes, free_ports(3), strict=True))
    for node, port in ports.items():
        node.settings = replace(node.settings, listen=f"resp=127.0.0.1:{port}")
    async with cluster:
        for node in await cluster.roles():
            reader, writer = await asyncio.open_connection("127.0.0.1", ports[node])
            with closing(writer):
                replies = await RespClient(reader, writer).ask_all(*COMMANDS)
            assert replies == ["OK", others, [1, others], [b"appendfsync", b"always"]]


class VolatilePlugin:
    @hookimpl
    def vaylix_storage_backends(self):
        return [StorageBackend(name="volatile", open=lambda _: memory_storage(), is_durable=False)]


async def test_the_volatile_backend_of_a_plugin_reports_no_sync(tmp_path):
    settings = Settings(listen="resp=127.0.0.1:0", storage_backend="volatile")
    async with serve_in_memory(tmp_path, settings, extra_plugins=[VolatilePlugin()]) as memory:
        client = await RespServer(memory).login()
        with closing(client.writer):
            assert await client.ask_all(*COMMANDS) == ["OK", 0, [0, 0], [b"appendfsync", b"no"]]
