"""The container image, built and run without a registry.

`debootstrap` makes the base, `buildah` the image, and `podman` runs it.
"""

import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import time
import tomllib
import uuid
from pathlib import Path

import pytest
import redis
import trustme
import yaml

import vaylix_protocol as vtp
from support.environment import USER_VARIABLES
from support.postgres import serve_postgres
from support.processes import eventually
from vaylix_server.testing import SocketClient, free_ports

ROOT = Path(__file__).resolve().parents[2]
TOOLS = ("debootstrap", "buildah", "podman", "runc")
MISSING = [name for name in TOOLS if shutil.which(name) is None]
pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can make the base of the image"),
    pytest.mark.skipif(bool(MISSING), reason=f"missing: apt-get install -y {' '.join(MISSING)}"),
    pytest.mark.timeout(1800),
]
SERVING_USER = 65532
DATA = "/var/lib/vaylix"
# For engines that may not raise them.
LIMITS = ("--network=host", "--ulimit=nofile=1024:1024", "--ulimit=nproc=1024:1024")
OLD_VOLUME = ROOT / "packages/vaylix-storage/tests/data/format3/a_segments_no_snapshot"
LIST_DISTRIBUTIONS = """
import importlib.metadata, json, re
print(json.dumps({
    re.sub(r"[-_.]+", "-", found.name).lower(): {
        "version": found.version, "is_requested": found.read_text("REQUESTED") is not None
    }
    for found in importlib.metadata.distributions()
}))
"""


def run(*command, check=False, cwd=None):
    return subprocess.run(
        [str(word) for word in command],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=check,
        cwd=cwd,
        env=USER_VARIABLES,
    )


class Engine:
    """buildah and podman with a storage of their own."""

    def __init__(self, home):
        self._options = (f"--root={home}/root", f"--runroot={home}/run", "--storage-driver=vfs")

    def podman(self, *arguments, check=False):
        return run(*self.command(*arguments), check=check)

    def run(self, *arguments):
        """Run a command in a new container; its output ends with that of the command."""
        return self.podman("run", "--rm", *LIMITS, *arguments)

    def command(self, *arguments):
        return ["podman", *self._options, "--runtime=runc", *arguments]

    def build(self, base):
        finished = run(
            *("buildah", *self._options, "bud", "--isolation=chroot", "--format=docker"),
            *(f"--build-arg=BASE={base}", "--file=deploy/Containerfile", "--tag=vaylix", "."),
            cwd=ROOT,
        )
        assert finished.returncode == 0, finished.stdout


def make_base(directory):
    """Install a minimal Debian that trusts the authorities which this machine trusts."""
    finished = run("debootstrap", "--variant=minbase", "bookworm", directory)
    if finished.returncode:
        pytest.skip(f"debootstrap cannot install Debian here: {finished.stdout[-300:]}")
    authorities = Path("usr/local/share/ca-certificates")
    if (Path("/") / authorities).is_dir():
        shutil.copytree(Path("/") / authorities, directory / authorities, dirs_exist_ok=True)


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    home = tmp_path_factory.mktemp("containers")
    engine = Engine(home)
    make_base(home / "base")
    run("tar", "-C", home / "base", "--exclude=./dev/*", "-cf", home / "base.tar", ".", check=True)
    engine.podman("import", home / "base.tar", "debian", check=True)
    tried = engine.run("localhost/debian", "true")
    if tried.returncode:
        pytest.skip(f"podman cannot run a container here: {tried.stdout[-300:]}")
    engine.build("localhost/debian")
    yield engine
    engine.podman("rm", "--all", "--force")
    # So many files that it takes shutil several times as long.
    run("rm", "-rf", home, check=True)


class Container:
    """A running container of the image; its server listens on loopback only."""

    def __init__(self, engine, volume, *options, **variables):
        self._engine = engine
        self.name = f"vaylix-{uuid.uuid4().hex}"
        variables = {"VAYLIX_BIND": "127.0.0.1", "VAYLIX_PORT": "0"} | variables
        self._process = subprocess.Popen(
            [
                *engine.command("run", f"--name={self.name}", *LIMITS),
                *(f"--env={name}={value}" for name, value in variables.items()),
                *(f"--volume={volume}:{DATA}", *options, "vaylix"),
            ],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=USER_VARIABLES,
        )
        self.lines = []
        self.address = None
        for line in self._process.stdout:
            self.lines.append(line)
            if found := re.search(r"listening on (\S+):(\d+)", line):
                self.address = found[1], int(found[2])
                return
        # It has ended.
        self._process.communicate()

    def __enter__(self):
        assert self.address, self.lines
        return self

    def __exit__(self, *_):
        stopped = self._engine.podman("stop", "--time=10", self.name)
        rest, _ = self._process.communicate()
        assert self._process.returncode == 0, stopped.stdout + rest
        assert "everything acknowledged is on disk" in rest

    def wait_until_healthy(self):
        """Repeat the check, as an engine does: a busy machine can exceed its timeout."""
        eventually(lambda: self._engine.podman("healthcheck", "run", self.name).returncode == 0)

    def pid(self):
        return int(self._engine.podman("inspect", "--format={{.State.Pid}}", self.name).stdout)


def test_a_volume_of_another_owner_is_served_by_a_user_without_rights(engine, tmp_path):
    os.chown(tmp_path, 1000, 1000)
    with Container(engine, tmp_path) as container:
        assert "(compiled)" in container.lines[-1]
        with SocketClient(container.address) as client:
            client.login()
            assert client.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
            assert (b"server.native_module", b"on") in client.ask(vtp.Info()).pairs
        status = Path(f"/proc/{container.pid()}/status").read_text(encoding="utf-8")
        assert re.search(r"^Uid:\s+(\d+)", status, re.MULTILINE)[1] == str(SERVING_USER)
        container.wait_until_healthy()
    run("chown", "-R", "1000:1000", tmp_path, check=True)
    # New credentials on an old volume are those of the administrator from then on.
    with (
        Container(
            engine, tmp_path, VAYLIX_USER="root", VAYLIX_PASSWORD="a-new-secret"
        ) as container,
        SocketClient(container.address) as client,
    ):
        assert client.ask(vtp.Auth("vaylix", "vaylix")).code == "SRV-008"
        client.login("root", "a-new-secret")
        assert client.ask(vtp.Get(b"k")) == vtp.Value(b"v")
    assert {path.lstat().st_uid for path in [tmp_path, *tmp_path.rglob("*")]} == {SERVING_USER}


def test_the_health_check_works_where_clients_need_certificates(engine, tmp_path):
    authority = trustme.CA()
    server = authority.issue_cert("127.0.0.1", "localhost")
    certificates, volume = tmp_path / "certs", tmp_path / "data"
    certificates.mkdir()
    volume.mkdir()
    authority.cert_pem.write_to_path(certificates / "ca.pem")
    server.cert_chain_pems[0].write_to_path(certificates / "server.pem")
    server.private_key_pem.write_to_path(certificates / "server.key")
    with Container(
        engine,
        volume,
        f"--volume={certificates}:/certs:ro",
        VAYLIX_SSL="true",
        VAYLIX_TLS_CERT="/certs/server.pem",
        VAYLIX_TLS_KEY="/certs/server.key",
        VAYLIX_TLS_CLIENT_CA="/certs/ca.pem",
    ) as container:
        container.wait_until_healthy()


def test_a_volume_of_0_9_is_refused_with_the_command_that_migrates_it(engine, tmp_path):
    shutil.copytree(OLD_VOLUME, tmp_path, dirs_exist_ok=True)
    refused = Container(engine, tmp_path)
    assert refused.address is None
    command = re.search(r"`(vaylix storage migrate .*)`", "".join(refused.lines))
    assert command, refused.lines
    migrated = engine.run(f"--volume={tmp_path}:{DATA}", "vaylix", *command[1].split())
    assert migrated.returncode == 0, migrated.stdout
    with Container(engine, tmp_path) as container, SocketClient(container.address) as client:
        client.login()
        assert client.ask(vtp.DbSize()) != vtp.CountReply(0)


def test_the_nodes_of_the_compose_file_form_a_cluster(engine, tmp_path):
    services = yaml.safe_load((ROOT / "deploy/compose.yaml").read_text(encoding="utf-8"))[
        "services"
    ]
    ports = dict(zip(services, free_ports(len(services)), strict=True))
    with contextlib.ExitStack() as stack:
        clients = []
        for name, service in services.items():
            (tmp_path / name).mkdir()
            variables = service["environment"] | {
                "VAYLIX_PASSWORD": "the same",
                "VAYLIX_REPLICATION_PASSWORD": "of the nodes",
                "VAYLIX_PORT": ports[name],
                "VAYLIX_LISTEN": "resp=127.0.0.1:0",
            }
            for other, port in ports.items():
                peers = variables["VAYLIX_CLUSTER_PEERS"]
                variables["VAYLIX_CLUSTER_PEERS"] = peers.replace(
                    f"@{other}:9173", f"@127.0.0.1:{port}"
                )
            container = stack.enter_context(Container(engine, tmp_path / name, **variables))
            clients.append(stack.enter_context(SocketClient(container.address)))
            clients[-1].login(password="the same")
        for number, client in enumerate(clients):
            # At first there is no leader.
            while client.ask(vtp.Set(b"k", b"%d" % number)) != vtp.Ok():
                time.sleep(0.1)
        assert [client.ask(vtp.Get(b"k")) for client in clients] == [vtp.Value(b"2")] * 3


def test_the_redis_port_runs_scripts_when_it_is_turned_on(engine, tmp_path):
    with Container(engine, tmp_path, VAYLIX_LISTEN="resp=127.0.0.1:0") as container:
        (port,) = re.findall(r"serving resp at \S+:(\d+)", "".join(container.lines))
        with redis.Redis("127.0.0.1", int(port), password="vaylix") as client:
            assert client.eval("return redis.call('incr', KEYS[1])", 1, "visits") == 1
        # Debian's Python mishandles possessive groups, so the parser must not depend on them.
        with socket.create_connection(("127.0.0.1", int(port)), timeout=60) as connection:
            connection.sendall(b'PING a"\r\n')
            assert b"unbalanced quotes" in connection.recv(4096)


def test_the_image_has_the_console_and_the_libraries_for_imports(engine):
    for command in (
        ["vaylix-tui", "--help"],
        ["/opt/vaylix/bin/python", "-c", "import dotenv, redis, vaylix_tui.app"],
    ):
        finished = engine.run("vaylix", *command)
        assert finished.returncode == 0, finished.stdout


def test_the_image_has_all_packages_and_the_locked_versions_of_their_dependencies(engine):
    listed = engine.run("vaylix", "/opt/vaylix/bin/python", "-c", LIST_DISTRIBUTIONS)
    assert listed.returncode == 0, listed.stdout
    installed = json.loads(listed.stdout.splitlines()[-1])
    lock = tomllib.loads((ROOT / "uv.lock").read_text(encoding="utf-8"))
    own = set(lock["manifest"]["members"]) - {"vaylix"}
    assert own < installed.keys()
    assert not installed.keys() & {"pip", "setuptools", "uv"}
    locked = {(package["name"], package["version"]) for package in lock["package"]}
    others = {name: found for name, found in installed.items() if name not in own}
    assert {(name, found["version"]) for name, found in others.items()} <= locked
    # While the lock has the newest versions, a resolver picks the same ones. But pip marks only
    # what it was asked to install as requested.
    assert [name for name, found in others.items() if not found["is_requested"]] == []


@pytest.fixture
def postgres():
    with serve_postgres() as server:
        yield server


def log_in(client, password):
    eventually(lambda: client.ask(vtp.Auth("vaylix", password)) == vtp.Ok())


def test_the_servers_of_the_engine_compose_file_share_keys_and_users(engine, postgres, tmp_path):
    text = (ROOT / "deploy/compose.engine.yaml").read_text(encoding="utf-8")
    variables = yaml.safe_load(text)["services"]["vaylix"]["environment"]
    variables |= {"VAYLIX_PASSWORD": "the first", "VAYLIX_DATA_ENGINE_URL": postgres.new_database()}
    postgres.home.chmod(0o755)
    mount = f"--volume={postgres.home}:{postgres.home}"

    @contextlib.contextmanager
    def new_server(name):
        (tmp_path / name).mkdir()
        with (
            Container(engine, tmp_path / name, mount, **variables) as container,
            SocketClient(container.address) as client,
        ):
            yield client

    with new_server("first") as client:
        log_in(client, "the first")
        assert client.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        assert client.ask(vtp.AlterUserPassword("vaylix", "changed-password-2")) == vtp.Ok()
    with new_server("second") as client:
        log_in(client, "changed-password-2")
        assert client.ask(vtp.Get(b"k")) == vtp.Value(b"v")


def test_the_image_has_the_store_for_s3_and_certificates_to_trust(engine):
    listed = engine.run("vaylix", "vaylix", "plugins", "list").stdout
    assert "(vaylix-s3): in use" in listed
    assert "(vaylix-jwt): in use" in listed
    trusted = engine.run("vaylix", "test", "-s", "/etc/ssl/certs/ca-certificates.crt")
    assert trusted.returncode == 0


def test_the_systemd_recipe_installs_what_the_unit_starts(engine):
    manual = (ROOT / "docs/guide/running.md").read_text(encoding="utf-8")
    recipe = re.search(r"## Run as a systemd service.*?```sh\n(.*?)```", manual, re.DOTALL)[1]
    unit = (ROOT / "deploy/vaylix.service").read_text(encoding="utf-8")
    start = re.search(r"^ExecStart=(.*)", unit, re.MULTILINE)[1]
    variable = re.search(r"^Environment=(.*)", unit, re.MULTILINE)[1]
    # No systemd runs in the container, so these lines do its part.
    script = f"""
        umask 077
        apt-get update
        {re.sub(r"(?m)^systemctl .*", "", recipe)}
        export {variable}
        chown vaylix /etc/vaylix/password
        setpriv --reuid vaylix --regid vaylix --clear-groups {start} config show
    """
    finished = engine.run(
        *(f"--volume={ROOT}:/clone:ro", "--workdir=/clone", "--env=VAYLIX_BUILD=python"),
        *("localhost/debian", "sh", "-ec", script),
    )
    assert finished.returncode == 0, finished.stdout[-3000:]
    assert f'data-dir = "{DATA}"' in finished.stdout


def test_there_is_no_compiler_in_the_image(engine):
    found = engine.run("vaylix", "sh", "-c", "command -v cc gcc clang; echo none")
    assert found.stdout.splitlines()[-1:] == ["none"]
    assert "/bin/" not in found.stdout


def test_the_image_declares_address_volume_and_health_check(engine):
    text = engine.podman("image", "inspect", "vaylix", check=True).stdout
    image, _ = json.JSONDecoder().raw_decode(text, text.index("{"))
    config = image["Config"]
    assert {"VAYLIX_BIND=0.0.0.0", f"VAYLIX_DATA_DIR={DATA}"} <= set(config["Env"])
    assert sorted(config["ExposedPorts"]) == ["6379/tcp", "9173/tcp"]
    assert list(config["Volumes"]) == [DATA]
    assert image["Healthcheck"] == {
        "Test": ["CMD", "vaylix", "healthcheck", "--kind", "liveness"],
        "Interval": 10 * 10**9,
        "Timeout": 3 * 10**9,
        "StartPeriod": 600 * 10**9,
        "Retries": 3,
    }
