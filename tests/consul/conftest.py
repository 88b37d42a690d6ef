"""One cluster behind HAProxy for all tests; each program has a user and a prefix of its own."""

import re
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support.consul_programs import ConsulCluster, Http, Programs, until
from vaylix_server.testing import free_ports

MANUAL = (Path(__file__).resolve().parents[2] / "docs/guide/http.md").read_text(encoding="utf-8")
PASSWORD = "a-long-password-123"


@pytest.fixture
def programs(tmp_path):
    with Programs(tmp_path) as programs:
        yield programs


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    with ConsulCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.wait_for_leader()
        cluster.wait_until_serving()
        yield cluster


@pytest.fixture(scope="session")
def haproxy(cluster, tmp_path_factory):
    """The HAProxy of the manual, with the token of the administrator."""
    api = Http(*free_ports(1), f"vaylix:{cluster.password}")
    ports = {"10": api.port, **{name[1:]: port for name, port in cluster.http_ports.items()}}
    (text,) = re.findall(r"```haproxy\n(.*?)```", MANUAL, re.DOTALL)
    text, count = re.subn(r"10\.0\.0\.(\d+):8500", lambda host: f"127.0.0.1:{ports[host[1]]}", text)
    assert count == len(re.findall(r"^ *(bind|server) ", text, re.MULTILINE))
    with Programs(tmp_path_factory.mktemp("haproxy")) as programs:
        (programs.home / "haproxy.cfg").write_text(text)
        programs.start("haproxy", "haproxy", "-db", "-n", "200", "-f", "haproxy.cfg")
        until(lambda: api.ask("GET", "/v1/status/leader").status == 200)
        yield api


@pytest.fixture
def new_token(cluster):
    """Creates a user who has only these rights on these patterns."""

    def create(name, *patterns, rights=("read", "write")):
        commands = [
            vtp.CreateUser(name, PASSWORD),
            vtp.CreateRole(name),
            *(vtp.GrantPermission(right, each, name) for right in rights for each in patterns),
            vtp.GrantRole(name, name),
        ]
        with cluster.admin(cluster.wait_for_leader()) as admin:
            assert admin.ask_all(commands) == [vtp.Ok()] * len(commands)
        cluster.wait_until_serving()
        return f"{name}:{PASSWORD}"

    return create
