"""Nodes of vaylix-node inside real gunicorn and uvicorn."""

import http.client
import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from support.nodes import SECRET
from support.web_servers import web_server
from vaylix_server.testing import free_ports

GUNICORN = (
    "gunicorn",
    "--bind=fd://{fd}",
    "--no-control-socket",
    "--threads=4",
    "node_application:wsgi()",
)
UVICORN = ("uvicorn", "--fd={fd}", "--lifespan=on", "--factory", "node_application:asgi")


def serve(command, path, name, peers):
    options = {"directory": str(path / name), "node_id": name, "peers": peers, "secret": SECRET}
    return web_server(command, NODE_OPTIONS=json.dumps(options))


def request(port, method="POST"):
    """Return the counter and the worker."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=90)) as connection:
        connection.request(method, "/")
        return json.load(connection.getresponse())


def test_gunicorn_and_uvicorn_share_a_counter_through_a_reload_a_kill_and_a_restart(tmp_path):
    peers = {name: f"127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True)}
    with serve(GUNICORN, tmp_path, "a", peers) as (a, gunicorn), ThreadPoolExecutor(6) as browsers:
        with serve(UVICORN, tmp_path, "b", peers) as (b, uvicorn):
            counts = sorted(count for count, _ in browsers.map(request, [a, b] * 30))
            assert counts == list(range(1, 61))
            _, old_worker = request(a, "GET")
            # The new worker starts before the old one has ended.
            gunicorn.send_signal(signal.SIGHUP)
            wait_until_ended(old_worker)
            count, worker = request(a)
            assert count == 61
            os.kill(worker, signal.SIGKILL)
            wait_until_ended(worker)
            assert (request(b)[0], request(a, "GET")[0]) == (62, 62)
            uvicorn.terminate()
            uvicorn.wait()
        with serve(UVICORN, tmp_path, "b", peers) as (b, _):
            assert request(b, "GET")[0] == 62
        gunicorn.terminate()
        assert gunicorn.wait() == 0


def wait_until_ended(process_id):
    while Path(f"/proc/{process_id}").exists():
        time.sleep(0.02)


def test_a_worker_of_a_preloaded_application_is_told_the_remedy(tmp_path):
    peers = {"a": f"127.0.0.1:{free_ports(1)[0]}"}
    with serve((*GUNICORN, "--preload"), tmp_path, "a", peers) as (port, _):
        assert "without --preload" in request(port)[0]
