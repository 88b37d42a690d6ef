"""The scenarios of the recipes in docs/guide/cluster.md."""

from __future__ import annotations

import shlex
import shutil
import time
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import vaylix_protocol as vtp
from vaylix_server.testing import ServerProcess, SocketClient

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from integration.test_operations_recipes import Recipe

__all__ = ["CLUSTER_SCENARIOS", "PASSWORD"]

PASSWORD = "a long secret 42"


class Machines:
    """Machines 10.0.0.1 to 10.0.0.9 of a recipe, each a loopback address and a directory."""

    def __init__(self, recipe: Recipe, stack: ExitStack) -> None:
        self.recipe = recipe
        self._stack = stack
        self.servers: dict[int, ServerProcess] = {}
        recipe.write_password()
        recipe.path("/etc/vaylix/replication.key").write_text("only for nodes 7")

    def directory(self, number: int) -> Path:
        return self.recipe.path(f"/var/lib/vaylix-{number}")

    def start(self, number: int, line: str | None = None, data: Path | None = None) -> None:
        """Run a line of the page on a machine, by default the next one."""
        line = self.recipe.take("server").text if line is None else line
        _, _, _, *flags = shlex.split(line)
        port = self.recipe.ports[9173]
        server = ServerProcess(data or self.directory(number), f"--port={port}", *flags)
        self.servers[number] = self._stack.enter_context(server)
        assert server.address == (self.recipe.local(f"10.0.0.{number}"), port)
        assert not [text for text in server.lines if "advertises" in text]

    def start_member(self, number: int, data: Path | None = None) -> None:
        """Start a, b or c with its line of "Start a cluster"."""
        self.start(number, self.recipe.server_lines("Start a cluster")[number - 1], data)

    def bootstrap(self) -> int:
        """Start a, b and c; return the number of the leader."""
        for number in (1, 2, 3):
            self.start_member(number)
        return self.leader()

    def client(self, number: int) -> SocketClient:
        client = self._stack.enter_context(self.servers[number].client())
        client.login(password=PASSWORD)
        return client

    def leader(self) -> int:
        """Return the number of the machine that leads, once it takes writes."""
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            for number in self.servers:
                client = self.client(number)
                leads = fields(client)["role"] in {"leader", "standalone"}
                if leads and client.ask(vtp.Set(b"k", b"v")) == vtp.Ok():
                    return number
            time.sleep(0.1)
        raise TimeoutError([server.lines for server in self.servers.values()])

    def type(self, number: int) -> list[str]:
        """Type the next step into the shell at a node."""
        self.recipe.server = self.servers[number]
        return self.recipe.ask()

    def lose(self, number: int) -> None:
        self.servers.pop(number).kill()
        shutil.rmtree(self.directory(number))


def until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def fields(client: SocketClient) -> dict[str, str]:
    reply = client.ask(vtp.ShowCluster())
    assert isinstance(reply, vtp.Entries)
    return {key.decode(): value.decode() for key, value in reply.pairs}


def members(client: SocketClient) -> dict[str, str]:
    """Return by name whether each member has a vote."""
    found = fields(client)
    return {key.split(".")[1]: found[key] for key in found if key.endswith(".voter")}


def bootstrap(recipe: Recipe) -> None:
    with ExitStack() as stack:
        machines = Machines(recipe, stack)
        for number in (1, 2, 3):
            machines.start(number)
        machines.leader()
        shown = recipe.sh()
        assert (shown.returncode, "role=leader" in shown.stdout) == (0, True), shown
        for number in machines.servers:
            assert machines.client(number).ask(vtp.Get(b"greeting")) == vtp.Value(b"hello")
            assert machines.client(number).ask(vtp.Incr(b"visits")) == vtp.Integer(number)


def grow(recipe: Recipe) -> None:
    with ExitStack() as stack:
        machines = Machines(recipe, stack)
        standalone = ServerProcess(machines.directory(1), f"--password={PASSWORD}")
        with standalone as server, server.client() as client:
            client.login(password=PASSWORD)
            assert client.ask(vtp.Set(b"old", b"1")) == vtp.Ok()
        machines.start(1)
        assert machines.leader() == 1
        machines.start(2)
        machines.start(3)
        client = machines.client(1)
        assert machines.type(1)[0] == "OK"
        until(lambda: members(client) == {"a": "true", "b": "true"})
        assert machines.type(1) == ["OK"]
        until(lambda: members(client) == {"a": "true", "b": "true", "c": "true"})
        reader = machines.client(3)
        until(lambda: reader.ask(vtp.Get(b"old")) == vtp.Value(b"1"))


def replace_node(recipe: Recipe) -> None:
    with ExitStack() as stack:
        machines = Machines(recipe, stack)
        if machines.bootstrap() == 2:
            assert machines.client(1).ask(vtp.PromoteFollower()) == vtp.Ok()
        machines.lose(2)
        machines.start(4)
        leader = machines.leader()
        assert machines.type(leader) == ["OK", "OK"]
        client = machines.client(leader)
        until(lambda: members(client) == {"a": "true", "b": "true", "c": "true"})
        reader = machines.client(4)
        until(lambda: reader.ask(vtp.Get(b"k")) == vtp.Value(b"v"))


def recover(recipe: Recipe) -> None:
    with ExitStack() as stack:
        machines = Machines(recipe, stack)
        machines.bootstrap()
        assert machines.client(machines.leader()).ask(vtp.Set(b"kept", b"1")) == vtp.Ok()
        first = machines.client(1)
        until(lambda: first.ask(vtp.Get(b"kept")) == vtp.Value(b"1"))
        machines.servers.pop(2).kill()
        machines.servers.pop(3).kill()
        machines.servers[1].stop()
        machines.directory(1).rename(recipe.path("/var/lib/vaylix"))
        dry_run = recipe.sh()
        assert dry_run.returncode == 0, dry_run.stderr
        assert "b, c cannot come back with their data" in dry_run.stderr
        assert "nothing was changed" in dry_run.stderr
        result = recipe.sh()
        assert result.returncode == 0, result.stderr
        machines.start_member(1, recipe.path("/var/lib/vaylix"))
        assert machines.leader() == 1
        assert members(machines.client(1)) == {"a": "true"}
        assert machines.client(1).ask(vtp.Get(b"kept")) == vtp.Value(b"1")
        machines.start_member(2)
        old = machines.servers[2]
        until(lambda: any("superseded_by_recovery" in text for text in old.lines))
        machines.lose(2)
        machines.start_member(2)
        client = machines.client(1)
        assert client.ask(vtp.ClusterJoin("b", recipe.local("10.0.0.2:9173"))) == vtp.Ok()
        until(lambda: members(client) == {"a": "true", "b": "true"})


def return_to_standalone(recipe: Recipe) -> None:
    with ExitStack() as stack:
        machines = Machines(recipe, stack)
        if machines.bootstrap() != 1:
            assert machines.client(1).ask(vtp.PromoteFollower()) == vtp.Ok()
        assert machines.type(1) == ["OK", "OK"]
        machines.servers[1].stop()
        machines.directory(1).rename(recipe.path("/var/lib/vaylix"))
        assert "nothing is lost" in recipe.sh().stderr
        # The start has to log this, in the term that the cluster ended with.
        recipe.write_password("another secret")
        machines.start(1, data=recipe.path("/var/lib/vaylix"))
        with machines.servers[1].client() as client:
            client.login(password="another secret")
            assert fields(client)["role"] == "standalone"
            assert client.ask(vtp.GetDel(b"k")) == vtp.Value(b"v")


def begin_from_copy(recipe: Recipe) -> None:
    with ExitStack() as stack:
        machines = Machines(recipe, stack)
        writer = machines.client(machines.bootstrap())
        assert writer.ask(vtp.Set(b"kept", b"1")) == vtp.Ok()
        first = machines.client(1)
        until(lambda: first.ask(vtp.Get(b"kept")) == vtp.Value(b"1"))
        last = fields(first)["last_applied_index"]
        # With the next entries each node notes what of its log is committed.
        assert writer.ask(vtp.Set(b"later", b"1")) == vtp.Ok()
        assert writer.ask(vtp.Set(b"later", b"2")) == vtp.Ok()
        until(lambda: first.ask(vtp.Get(b"later")) == vtp.Value(b"2"))
        recipe.fill_in({"1000": last})
        machines.servers.pop(1).stop()
        machines.directory(1).rename(recipe.path("/backup/vaylix"))
        result = recipe.sh()
        assert result.returncode == 0, result.stderr
        machines.start(1, data=recipe.path("/var/lib/restored"))
        client = machines.client(1)
        until(lambda: client.ask(vtp.Set(b"new", b"1")) == vtp.Ok())
        assert client.ask(vtp.Get(b"kept")) == vtp.Value(b"1")
        assert members(client) == {"a": "true"}
        old = machines.servers[2]
        until(lambda: any("belongs to another cluster" in text for text in old.lines))


def add_read_replica(recipe: Recipe) -> None:
    with ExitStack() as stack:
        machines = Machines(recipe, stack)
        machines.bootstrap()
        machines.start(9)
        reader = machines.client(9)
        until(lambda: reader.ask(vtp.Get(b"k")) == vtp.Value(b"v"))
        assert members(reader)["r"] == "false"
        assert reader.ask(vtp.Set(b"k", b"forwarded")) == vtp.Ok()


CLUSTER_SCENARIOS: Mapping[str, Callable[[Recipe], None]] = {
    "Start a cluster": bootstrap,
    "Grow a server into a cluster": grow,
    "Replace a node that is lost": replace_node,
    "Recover from quorum loss": recover,
    "Back to standalone": return_to_standalone,
    "A cluster from a copy": begin_from_copy,
    "Read replica": add_read_replica,
}
