"""Real gunicorn and uWSGI, which import an application and then fork their workers."""

import http.client
import itertools
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from support.web_servers import web_server
from vaylix_client import blocking
from vaylix_server.testing import ServerProcess

WORKERS = 3
NAMES = [f"user{number}" for number in range(2 * WORKERS)]
_GUNICORN = ("gunicorn", "--bind=fd://{fd}", f"--workers={WORKERS}", "--no-control-socket")
_UWSGI = ("uwsgi", "--http-socket=fd://{fd}", "--master", f"--processes={WORKERS}", "--need-app")
_UWSGI += (f"--virtualenv={sys.prefix}",)
COMMANDS = {
    "gunicorn": (*_GUNICORN, "--preload", "application"),
    "gunicorn with gevent": (*_GUNICORN, "--worker-class=gevent", "--preload", "application"),
    "uwsgi": (*_UWSGI, "--module=application"),
    "uwsgi with threads": (*_UWSGI, "--threads=2", "--module=application"),
}


def request(port, task, name):
    """Check that the answer is the value of that name, and return the worker that gave it."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", f"/{task}/{name}")
        response = connection.getresponse()
        assert (response.status, response.read()) == (200, f"value of {name}".encode())
        return response.headers["Worker"]


@pytest.mark.parametrize("kind", COMMANDS)
def test_each_worker_gets_its_own_values_locks_and_watches(tmp_path, kind):
    with ServerProcess(tmp_path / "data") as server:
        url = "vaylix://{}:{}".format(*server.address)
        with (
            blocking.connect(url) as client,
            ThreadPoolExecutor(len(NAMES)) as browsers,
            web_server(COMMANDS[kind], VAYLIX_URL=url) as (port, _),
        ):
            client.mset({f"values/{name}": f"value of {name}" for name in NAMES})

            def request_all(task):
                return list(browsers.map(lambda name: request(port, task, name), NAMES))

            answers = []
            while len(set(answers)) < WORKERS or len(answers) < 100:
                answers += request_all("count")
            assert int(client.get("count")) == len(answers), "the lock let two workers in"
            workers = set(itertools.chain(answers, request_all("hold"), request_all("watch")))
            assert len(workers) == WORKERS, "a worker was replaced"
