"""The HAProxy configuration of docs/guide/redis.md, before a cluster that loses its nodes."""

from __future__ import annotations

import os
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import vaylix_protocol as vtp
from support.resp_process import program
from vaylix_server.testing import ClusterProcesses, free_ports

pytestmark = pytest.mark.long

MANUAL = (Path(__file__).resolve().parents[2] / "docs/guide/redis.md").read_text(encoding="utf-8")
NODES = ("n1", "n2", "n3")
CHECK_PASSWORD = "a-long-password-123"


def configuration(proxy_port, resp_ports):
    """Return that of the manual with addresses on loopback, which logs the checks."""
    (text,) = re.findall(r"```haproxy\n(.*?)```", MANUAL, re.DOTALL)
    ports = {"10": proxy_port, **{name[1:]: port for name, port in resp_ports.items()}}
    text, count = re.subn(r"10\.0\.0\.(\d+):6379", lambda host: f"127.0.0.1:{ports[host[1]]}", text)
    assert count == len(re.findall(r"^ *(bind|server) ", text, re.MULTILINE))
    return f"{text}    option log-health-checks\n"


def lines_until(haproxy, *texts):
    """Return HAProxy's messages up to the one with which it has printed all of these."""
    lines = ""
    while not all(text in lines for text in texts):
        line = haproxy.stderr.readline()
        assert line, lines
        lines += line
    return lines


def test_haproxy_keeps_the_nodes_during_an_election_and_removes_one_without_a_majority(tmp_path):
    path, numbers = program("haproxy", "/usr/sbin/haproxy"), free_ports(7)
    ports, resp_ports = (dict(zip(NODES, each, strict=False)) for each in (numbers, numbers[3:]))
    (tmp_path / "haproxy.cfg").write_text(configuration(numbers[6], resp_ports))
    # The default timeouts, as in the manual. With shorter ones a busy machine causes elections.
    cluster = ClusterProcesses(tmp_path, ports=ports)

    def start(name):
        return cluster.start(name, f"--listen=resp=127.0.0.1:{resp_ports[name]}")

    def connect(port):
        client = redis.Redis(
            "127.0.0.1", port, password=cluster.password, retry=Retry(NoBackoff(), 0)
        )
        return stack.enter_context(client)

    def assert_one_script_cache(client, number):
        digest = client.script_load(f"return {number}")
        assert [connect(numbers[6]).evalsha(digest, 0) for _ in NODES] == [number] * len(NODES)

    with ExitStack() as stack:
        processes = {name: start(name) for name in NODES}
        leader = stack.enter_context(cluster).wait_for_leader()
        with cluster.admin(leader) as admin:
            assert admin.ask(vtp.CreateUser("haproxy", CHECK_PASSWORD)) == vtp.Ok()
        for name in set(NODES) - {leader}:
            cluster.wait_until_current(name)
        haproxy = subprocess.Popen(
            [path, "-db", "-f", tmp_path / "haproxy.cfg"],
            env={**os.environ, "CHECK_PASSWORD": CHECK_PASSWORD},
            stderr=subprocess.PIPE,
            text=True,
        )
        stack.enter_context(haproxy)
        stack.callback(haproxy.kill)
        lines_until(haproxy, *(f"redis/{name} succeeded" for name in NODES))
        client = connect(numbers[6])
        assert client.set("key", "value")
        assert (client.wait(1, 0), client.waitaof(1, 1, 0)) == (1, [1, 1])
        assert_one_script_cache(client, 1)

        processes[leader].kill()
        second = cluster.wait_for_leader(but=leader)
        (last,) = set(NODES) - {leader, second}
        messages = lines_until(haproxy, f"redis/{leader} is DOWN")
        cluster.wait_until_current(last)
        assert connect(numbers[6]).get("key") == b"value"
        assert_one_script_cache(connect(numbers[6]), 2)

        alone = connect(resp_ports[last])
        processes[second].kill()
        while cluster.health(last)["ready"] == "true":
            pass
        assert alone.role()[0] == b"master"
        messages += lines_until(haproxy, f"redis/{second} is DOWN")
        assert f"redis/{last} is DOWN" not in messages
        lines_until(haproxy, f"redis/{last} is DOWN")
        assert (alone.role()[0], alone.info()["role"]) == (b"slave", "slave")

        start(leader)
        lines_until(haproxy, f"redis/{last} is UP")
        assert alone.role()[0] == b"master"

        # The client does not return to its first node, while older connections stay at another.
        client = connect(numbers[6])
        assert client.ping()
        start(second)
        lines_until(haproxy, f"redis/{second} is UP")
        assert_one_script_cache(client, 3)
