"""Plugins without any optional member serve a standalone server."""

import asyncio
import io

import vaylix_protocol as vtp
from support.reduced import Reduced
from vaylix_server import Settings, compose, hookimpl
from vaylix_server.interfaces import AckMode, StorageBackend, Transport
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.testing import SocketClient
from vaylix_storage import Engine
from vaylix_storage.backend import Storage, wal_storage

LOG = "last_index first_index size_bytes segment_count appends_at_once append sync read"
SNAPSHOTS = "current open_current create commit archive prune"


class Listener:
    def __init__(self, server):
        self._server = server
        self.address = "{}:{}".format(*server.sockets[0].getsockname())

    async def start_accepting(self):
        await self._server.start_serving()

    def stop_accepting(self):
        self._server.close()

    async def wait_closed(self):
        await self._server.wait_closed()


async def listen(host, port, session_factory):
    loop = asyncio.get_running_loop()
    return Listener(await loop.create_server(session_factory, host, port, start_serving=False))


def open_storage(request):
    engine = Engine.open(request.directory, now_ms=1)
    whole = wal_storage(engine)
    return Storage(
        log=Reduced(whole.log, LOG),
        snapshots=Reduced(whole.snapshots, SNAPSHOTS),
        keyspace=whole.keyspace,
        node_id=whole.node_id,
        encryption_key_id=None,
        close=whole.close,
        abandon=whole.abandon,
        notes=("opened",),
    )


class Plugin:
    @hookimpl
    def vaylix_transports(self):
        return [Transport(name="own", listen=listen)]

    @hookimpl
    def vaylix_storage_backends(self):
        return [StorageBackend(name="own", open=open_storage)]

    @hookimpl
    def vaylix_ack_modes(self):
        return [AckMode(name="own", acknowledged=lambda progress: progress.match[progress.own_id])]


async def test_a_minimal_transport_backend_and_ack_mode_serve(tmp_path):
    own = dict.fromkeys(("transport", "storage_backend", "write_ack_mode"), "own")
    settings = Settings(port=0, data_dir=tmp_path / "data", **own)

    def ask(server):
        host, _, port = server.address.rpartition(":")
        with SocketClient((host, int(port))) as client:
            client.login()
            asked = [vtp.Incr(b"n"), vtp.Save(), vtp.Incr(b"n"), vtp.Info(), vtp.Metrics()]
            health = dict(client.ask(vtp.Health()).pairs)
            return health[b"status"], *client.ask_all(asked)[:3]

    for number in (1, 3):
        output = io.StringIO()
        async with compose(settings, extra_plugins=[Plugin()], log=EventLog(output)) as server:
            answers = await asyncio.to_thread(ask, server)
        assert answers == (b"ready", vtp.Integer(number), vtp.Ok(), vtp.Integer(number + 1))
        assert "[ERROR]" not in output.getvalue()
