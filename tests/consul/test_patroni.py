"""Two members of Patroni, whose leader key is in a cluster that loses its own leaders."""

import json
import time
from base64 import b64decode

import psycopg

from support.consul_programs import Http, until
from support.postgres import BINARIES
from vaylix_server.testing import free_ports

LEADER_KEY = "service/shop/leader"
TTL_SECONDS = 30
# PostgreSQL refuses to run as root, and leaves the process group of Patroni. In these namespaces
# it has another user id, and ends with Patroni.
UNSHARE = (
    *("unshare", "--map-user=nobody", "--map-group=65534"),
    *("--ipc", "--pid", "--mount-proc", "--kill-child"),
)


class Member:
    """A Patroni and its PostgreSQL."""

    def __init__(self, name, programs, consul):
        assert BINARIES, "install PostgreSQL (Debian: apt-get install postgresql)"
        api_port, port = free_ports(2)
        self.api, self._address = Http(api_port), f"127.0.0.1:{port}"
        settings = {
            "scope": "shop",
            "name": name,
            "consul": {"host": consul.address, "token": consul.token},
            "restapi": {"listen": self.api.address, "connect_address": self.api.address},
            # By default Patroni arms /dev/watchdog, which would reset the machine after a kill.
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {"ttl": TTL_SECONDS, "loop_wait": 2, "retry_timeout": 14},
                "initdb": ["no-sync", "no-locale", {"encoding": "UTF8"}, {"auth": "trust"}],
            },
            "postgresql": {
                "listen": self._address,
                "connect_address": self._address,
                "bin_dir": str(BINARIES[-1]),
                "data_dir": str(programs.home / name),
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator"},
                },
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {
                    "fsync": "off",
                    "unix_socket_directories": "",
                    # A kill would leave files in /dev/shm.
                    "dynamic_shared_memory_type": "sysv",
                },
            },
        }
        (programs.home / f"{name}.yml").write_text(json.dumps(settings))
        self.process = programs.start(name, *UNSHARE, "patroni", f"{name}.yml")

    def is_primary(self):
        return self.api.ask("GET", "/primary").status == 200

    def is_streaming(self):
        return self.api.ask("GET", "/patroni").json().get("replication_state") == "streaming"

    def connect(self):
        return psycopg.connect(f"postgresql://postgres@{self._address}/postgres", autocommit=True)


def test_patroni_keeps_its_leader_while_leaders_are_killed_and_can_switch_and_fail_over(
    cluster, haproxy, programs, new_token
):
    consul = haproxy._replace(token=new_token("patroni", "service/*", "@consul/*"))
    first = Member("first", programs, consul)
    until(first.is_primary)
    second = Member("second", programs, consul)
    until(second.is_streaming)
    lock = until(lambda: haproxy.entry(LEADER_KEY))
    assert b64decode(lock["Value"]) == b"first"

    # A demotion would close this connection. Only renewals keep the lock for longer than the TTL.
    with first.connect() as database:
        database.execute("CREATE TABLE kills ()")
        kills, end = 0, time.monotonic() + TTL_SECONDS
        while kills < 3 or time.monotonic() < end:
            cluster.kill_leader()
            kills += 1
            database.execute("INSERT INTO kills DEFAULT VALUES")
            assert haproxy.entry(LEADER_KEY) == lock
            assert not second.is_primary()

    programs.run("patronictl", "-c", "first.yml", "switchover", "--candidate=second", "--force")
    until(second.is_primary)
    until(first.is_streaming)
    assert b64decode(haproxy.entry(LEADER_KEY)["Value"]) == b"second"

    # The session of the dead primary expires under another leader of the cluster.
    programs.kill(second.process)
    cluster.kill_leader()
    until(first.is_primary)
    assert b64decode(haproxy.entry(LEADER_KEY)["Value"]) == b"first"
    with first.connect() as database:
        assert database.execute("SELECT count(*) FROM kills").fetchone() == (kills,)
