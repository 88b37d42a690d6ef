"""A CockroachDB cluster of three nodes, in a network namespace that has only loopback."""

import os
import signal
import socket
import subprocess
import time
from itertools import count

import psycopg

from vaylix_server.testing import free_ports

# Without these a node calls its makers, and asks the metadata services of cloud providers.
VARIABLES = {
    "COCKROACH_SKIP_ENABLING_DIAGNOSTIC_REPORTING": "true",
    "COCKROACH_CRASH_REPORTS": "",
    "COCKROACH_UPDATE_CHECK_URL": "",
    "COCKROACH_USAGE_REPORT_URL": "",
    # New ranges get their three replicas in seconds instead of minutes.
    "COCKROACH_SCAN_MAX_IDLE_TIME": "200ms",
}
NODES = range(3)


def until(condition, seconds=240):
    """Wait for a condition on the database, which has no event for it."""
    deadline, error = time.monotonic() + seconds, None
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except psycopg.Error as latest:
            error = latest
        time.sleep(0.5)
    raise TimeoutError(f"the cluster is not ready: {error}")


class Cockroach:
    """The nodes 0, 1 and 2; a context manager."""

    def __init__(self, program, home):
        interfaces = [name for _, name in socket.if_nameindex()]
        assert interfaces == ["lo"], "run this in a network namespace: noxfile.py -s cockroach"
        self._program, self._home = program, home
        self._environment = os.environ | VARIABLES
        ports = free_ports(2 * len(NODES))
        self._addresses = [f"127.0.0.1:{port}" for port in ports]
        self._processes = {}
        self._databases = count(1)

    def __enter__(self):
        try:
            for node in NODES:
                self.start(node)
            init = [self._program, "init", "--insecure", f"--host={self._addresses[0]}"]
            options = {"env": self._environment, "capture_output": True}
            until(lambda: subprocess.run(init, check=False, **options).returncode == 0)
            until(lambda: self.sql("SET CLUSTER SETTING timeseries.storage.enabled = false") == [])
            # It would undo `spread`.
            self.sql("SET CLUSTER SETTING kv.range_merge.queue_enabled = false")
            self.wait_for_replicas()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for node in list(self._processes):
            self.kill(node)

    def start(self, node):
        command = [
            *(self._program, "start", "--insecure", f"--store=node{node}", "--cache=128MiB"),
            f"--listen-addr={self._addresses[node]}",
            f"--http-addr={self._addresses[len(NODES) + node]}",
            f"--join={','.join(self._addresses[: len(NODES)])}",
        ]
        with (self._home / f"node{node}.log").open("ab") as log:
            self._processes[node] = subprocess.Popen(
                command, env=self._environment, cwd=self._home, stdout=log, stderr=log
            )

    def kill(self, node):
        process = self._processes.pop(node)
        process.kill()
        process.wait()

    def freeze(self, node):
        self._processes[node].send_signal(signal.SIGSTOP)

    def thaw(self, node):
        self._processes[node].send_signal(signal.SIGCONT)

    def url(self, database, *nodes):
        """Return the URL that names these nodes in this order, by default all."""
        hosts = ",".join(self._addresses[node] for node in nodes or NODES)
        return f"postgresql://root@{hosts}/{database}?sslmode=disable"

    def sql(self, statement, database="defaultdb", *nodes):
        options = {"autocommit": True, "connect_timeout": 2, "client_encoding": "utf8"}
        with psycopg.connect(self.url(database, *nodes), **options) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def new_database(self):
        name = f"d{next(self._databases)}"
        self.sql(f"CREATE DATABASE {name}")
        return name

    def wait_for_replicas(self):
        """A node may be lost only after this, since a range begins with one replica."""
        query = "SELECT min(array_length(replicas, 1)) FROM crdb_internal.ranges_no_leases"
        until(lambda: self.sql(query)[0][0] >= len(NODES))

    def wait_for_leaders(self):
        """Wait until each replica has heard from its Raft leader, as a restarted node must.

        In 19.2, a replica that knows no leader can stay quiescent with a pending lease request.
        Its range is then unavailable on that node for as long as the leader is lost.
        """
        # Every replica of every range has to apply the command of a consistency check.
        query = "SELECT status FROM crdb_internal.check_consistency(true, '', '')"
        until(lambda: all(status.startswith("RANGE_CONSISTENT") for (status,) in self.sql(query)))

    def spread(self, database, *nodes):
        """Split the entries into four ranges, and give their leases to these nodes in turn."""
        starts = [f"x'{(quarter << 50):016x}'" for quarter in range(4)]
        self.sql(
            f"ALTER TABLE vaylix_entries SPLIT AT VALUES ({'), ('.join(starts[1:])})", database
        )
        self.wait_for_replicas()
        query = "SELECT store_id FROM crdb_internal.kv_store_status JOIN crdb_internal.gossip_nodes"
        for number, start in enumerate(starts):
            address = self._addresses[nodes[number % len(nodes)]]
            ((store,),) = self.sql(f"{query} USING (node_id) WHERE address = '{address}'")
            move = (
                f"ALTER TABLE vaylix_entries EXPERIMENTAL_RELOCATE LEASE VALUES ({store}, {start})"
            )
            until(lambda move=move: self.sql(move, database))
