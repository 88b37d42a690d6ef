"""The steps of docs/guide/scaling.md: to an engine and back, and its encryption."""

import os
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, LocalNode, until
from support.processes import eventually
from vaylix_client import aio
from vaylix_client.blocking import connect
from vaylix_client.errors import ClientError
from vaylix_protocol import hashes
from vaylix_server import Settings
from vaylix_server.testing import ServerProcess, free_ports

SERVER = Path(sys.executable).with_name("vaylix")
PAGE = Path(__file__).resolve().parents[3] / "docs/guide/scaling.md"

pytestmark = pytest.mark.long


def shell(line):
    environment = os.environ | {"PATH": f"{SERVER.parent}:{os.environ['PATH']}"}
    return subprocess.check_output(["sh", "-c", line], env=environment, text=True).strip()


class Operator:
    """Runs one server at a time on a data directory."""

    def __init__(self, stack):
        self.port, self._other_port = free_ports(2)
        self._stack = stack
        self._restart(f"--port={self.port}")

    def run(self, line):
        """Run the client in a shell, which handles `>` and `<`."""
        port = "" if "--port" in line else f"--port {self.port}"
        return shell(f"vaylix-client {port} {line}")

    def follow_steps(self, *engine, has_dumps, shared_at=()):
        """Run the commands of the numbered steps; without flags of an engine, as the way back."""
        section = PAGE.read_text(encoding="utf-8").partition("### From one server")[2]
        steps = re.search(r"(?ms)^1\. .*?\n\n", section)[0].replace("9174", str(self._other_port))
        if not has_dumps:
            variant = re.search(r"use `(.*?)` in step 2, and `(.*?)` in step 4", section)
            steps = steps.replace("backup > dump.json", variant[1])
            steps = steps.replace("restore < dump.json", variant[2])
        for program, rest in re.findall(r"`(vaylix|vaylix-client) (.*?)`", steps):
            if program == "vaylix":
                if shared_at:
                    self._stack.close()
                    tool = re.search(r"`vaylix [^`]*(engine [^ `]+)`", section)[1].split()
                    subprocess.run([SERVER, "--data-dir=data", *shared_at, *tool], check=True)
                    shared_at = ()
                port = re.search(r"--port (\d+)", rest)
                self._restart(f"--port={port[1] if port else self.port}", *engine)
                continue
            if "import" in rest and not engine:
                self.run(rest.partition("import")[0] + "clear")
            self.run(rest)

    def revision_of(self, key):
        with self._server.admin() as client:
            return client.ask(vtp.Read((key,))).items[0].revision

    def _restart(self, port, *engine):
        self._stack.close()
        if not engine:
            Path("data/data-engine").unlink(missing_ok=True)
        self._server = self._stack.enter_context(ServerProcess(Path("data"), port, *engine))


def count(port, counted, stopping):
    while not stopping.wait(0.05):
        with suppress(ClientError), connect(f"vaylix://127.0.0.1:{port}") as client:
            while not stopping.wait(0.02):
                counted.append(client.incr("count"))


@pytest.mark.parametrize("has_dumps", [True, False], ids=["dump", "export"])
def test_keys_and_users_move_to_an_engine_and_back_and_no_write_is_lost(
    postgres, tmp_path, monkeypatch, has_dumps
):
    monkeypatch.chdir(tmp_path)
    counted, stopping, revisions = [], threading.Event(), []
    with ExitStack() as stack, ThreadPoolExecutor(1) as threads:
        operator = Operator(stack)
        run = operator.run

        def wait_for_writes():
            goal = len(counted) + 3
            eventually(lambda: len(counted) >= goal)
            revisions.append(operator.revision_of(b"kept"))

        writer = threads.submit(count, operator.port, counted, stopping)
        try:
            run("create user ann password correct-horse-1")
            run("set kept 1 ex 100000")
            run("set removed 1")
            wait_for_writes()
            url = postgres.new_database()
            engine = ("--data-engine=postgres", f"--data-engine-url={url}")
            operator.follow_steps(*engine, "--share-users", has_dumps=has_dumps)
            wait_for_writes()
            assert (run("get removed"), "ann" in run("show users")) == ("1", True)
            run("del removed")
            run("drop user ann")
            run("create user bob password correct-horse-2")
            users = run("show users")
            operator.follow_steps(has_dumps=has_dumps, shared_at=engine)
            assert run("show users") == users
            wait_for_writes()
        finally:
            stopping.set()
        writer.result()
        assert (run("dbsize"), run("get kept")) == ("2", "1")
        assert 0 < int(run("ttl kept")) <= 100_000
    # After a lost write the counter would repeat a number.
    assert counted == sorted(set(counted))
    assert revisions == sorted(set(revisions))


@pytest.mark.parametrize("is_used", [False, True], ids=["new", "used with a key from openssl"])
def test_the_printed_command_encrypts_a_database(postgres, tmp_path, is_used):
    section = PAGE.read_text(encoding="utf-8").partition("### Encryption")[2]
    line = re.search(r"```sh\n(.*?)\n```", section)[1]
    line = re.sub(r" /(etc/vaylix|keys)/", f" {tmp_path}/", line)
    *flags, key_flag, key_file = line.removesuffix(" engine encrypt").split()[1:]
    url, secret = postgres.new_database(), b"a-secret-value"
    (tmp_path / "engine.url").write_text(url + "\n")

    def is_readable():
        return [text.hex().encode() in postgres.dump(url) for text in (b"name", secret, b"vaylix")]

    if is_used:
        shell(re.search(r"`(openssl .*?)`", section)[1] + f" > {key_file}")
        key = Path(key_file).read_bytes()
        with (
            ServerProcess(tmp_path / "data", *flags, "--share-users") as old,
            old.admin() as client,
        ):
            assert client.ask(vtp.Set(b"name", secret)) == vtp.Ok()
            assert is_readable() == [True, True, True]
            shell(line)
            assert client.ask(vtp.Get(b"name")).code == "SRV-003"
        assert Path(key_file).read_bytes() == key
    else:
        shell(line)
    with (
        ServerProcess(tmp_path / "data", *flags, "--share-users", key_flag, key_file) as server,
        server.admin() as client,
    ):
        if not is_used:
            assert client.ask(vtp.Set(b"name", secret)) == vtp.Ok()
        assert client.ask(vtp.Get(b"name")) == vtp.Value(secret)
    assert is_readable() == [True, False, False]


@pytest.mark.usefixtures("compared_nodes")
async def test_a_dump_moves_hashes_from_a_cluster_to_postgres_and_on_to_a_cluster(
    postgres, tmp_path
):
    fields, dump = hashes.encode_hash({b"field": b"\xff"}), tmp_path / "dump.json"
    revisions = []

    def client_of(node):
        return aio.connect(f"vaylix://{node.server.address}", authenticate=False, kinds=True)

    async def pass_through(node, is_first=False):
        """Restore the dump, check and change the keys, and replace the dump."""
        async with await client_of(node) as client:
            if is_first:
                await client.set_typed("hash", fields, hashes.KIND)
                await client.expire("hash", 100_000)
            else:
                await client.set("replaced", "1")
                assert await client.restore_upload(dump) == 2
            item = await client.read("hash")
            assert (item.value, item.kind, 0 < item.ttl <= 100_000) == (fields, hashes.KIND, True)
            revisions.append(item.revision)
            assert (await client.incr("moves"), await client.count()) == (len(revisions), 2)
            await client.backup_download(dump)

    async with LocalCluster(tmp_path / "first") as cluster:
        await pass_through((await cluster.roles())[0], is_first=True)
    engine = Settings(
        port=free_ports(1)[0],
        data_dir=tmp_path / "engine",
        disable_auth=True,
        data_engine="postgres",
        data_engine_url=postgres.new_database(),
    )
    await (node := LocalNode(engine, ())).start()
    try:
        await pass_through(node)
    finally:
        await node.stop()
    async with LocalCluster(tmp_path / "second") as cluster:
        leader, *followers = await cluster.roles()
        await pass_through(leader)
        for follower in followers:
            async with await client_of(follower) as client:

                async def has_moves(client=client):
                    return await client.get("moves") == b"3"

                await until(has_moves)
                assert (await client.read("hash")).kind == hashes.KIND
    assert revisions == sorted(set(revisions))
