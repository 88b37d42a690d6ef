"""The scenarios of the continuous backup in docs/guide/backup.md."""

from __future__ import annotations

import json
import shlex
import shutil
import stat
import time
from collections import Counter
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from http.client import HTTPConnection
from typing import TYPE_CHECKING

import pytest
import trustme

import vaylix_protocol as vtp
from support.cluster_recipes import until
from vaylix_client import ServerError
from vaylix_client.blocking import connect
from vaylix_client.errors import LockLostError
from vaylix_server.testing import ServerProcess

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from integration.test_operations_recipes import Recipe

__all__ = ["CONTINUOUS_BACKUP_SCENARIOS", "wait_for_upload"]

STORE = "/mnt/backup/vaylix"
EACH_SECOND = {"VAYLIX_BACKUP_INTERVAL_SECONDS": "1"}
NODES = {"a": "10.0.0.1", "b": "10.0.0.2", "c": "10.0.0.3"}


def wait_for_upload(store: Path) -> None:
    """Wait until a node has uploaded what is acknowledged now."""
    before, later = set(store.rglob("*.log")), set()

    def has_two_more() -> bool:
        # The first may have been under way, and the second may replace it.
        later.update(set(store.rglob("*.log")) - before)
        return max(Counter(path.parent for path in later).values(), default=0) >= 2

    until(has_two_more)


def turn_on(recipe: Recipe) -> None:
    recipe.write_password("vaylix")
    key = recipe.path("/etc/vaylix/backup.key")
    assert recipe.sh().returncode == 0
    made = key.read_bytes()
    assert recipe.again().returncode != 0
    assert (key.read_bytes(), stat.S_IMODE(key.stat().st_mode)) == (made, 0o600)
    with recipe.serve(**EACH_SECOND):
        _, health = recipe.commands("set greeting readable-text\nhealth")
        assert "backup_lag_seconds=" in health
        wait_for_upload(recipe.path(STORE))
        checked = recipe.sh()
        assert checked.returncode == 0, checked.stderr
    files = [path for path in recipe.path(STORE).rglob("*") if path.is_file()]
    assert not [path for path in files if b"readable-text" in path.read_bytes()]
    max(files, key=lambda path: path.stat().st_size).write_bytes(b"damaged")
    assert recipe.again().returncode != 0


def go_back(recipe: Recipe) -> None:
    recipe.write_password("vaylix")
    assert recipe.borrow("Continuous backup").returncode == 0
    (line,) = recipe.server_lines("Continuous backup")
    _, _, _, *flags = shlex.split(line)
    server = ServerProcess(recipe.path("/var/lib/vaylix"), *flags, environment=EACH_SECOND)
    with recipe.run(server), server.admin() as client:
        assert client.ask(vtp.Set(b"k", b"good")) == vtp.Ok()
        wait_for_upload(recipe.path(STORE))
        moment = datetime.now(UTC).isoformat(timespec="milliseconds")
        time.sleep(0.01)
        assert client.ask(vtp.Set(b"k", b"mistake")) == vtp.Ok()
    recipe.fill_in({"2026-11-24T20:15:00+01:00": moment})
    inherited = recipe.local(f"export VAYLIX_BACKUP_URL={STORE}")
    restored = recipe.script(f"{inherited}\n{recipe.take('sh').text}env")
    assert restored.returncode == 0, restored.stderr
    assert "VAYLIX_BACKUP_URL" not in restored.stdout
    with recipe.serve():
        assert recipe.commands("get k") == ["good"]


def undo(recipe: Recipe) -> None:
    recipe.write_password("vaylix")
    assert recipe.borrow("Continuous backup").returncode == 0
    config = recipe.path("/etc/vaylix/vaylix.toml")
    settings = f'backup-url = "{STORE}"\nbackup-key-file = "/etc/vaylix/backup.key"\n'
    config.write_text(recipe.local(settings))
    data = recipe.path("/var/lib/vaylix")
    flags = f"--config={config}", "--listen=consul=127.0.0.1:0"
    server = ServerProcess(data, *flags, environment=EACH_SECOND)

    def put(path: str):
        with closing(HTTPConnection(*server.address_of("consul"), timeout=30)) as http:
            http.request("PUT", f"/v1/{path}", headers={"X-Consul-Token": "vaylix:vaylix"})
            return json.load(http.getresponse())

    url = "vaylix://vaylix:vaylix@{}:{}"
    with recipe.run(server), connect(url.format(*server.address)) as client:
        wait_for_upload(recipe.path(STORE))
        moment = datetime.now(UTC).isoformat(timespec="milliseconds")
        client.mset(dict.fromkeys(("config/mode", "config/newer", "other"), b"\xff"))
        for page in range(40):
            client.mset({f"config/{page}/{number}": "v" for number in range(250)})
        session = put("session/create")["ID"]
        for name in ("leader", *(f"free{number}" for number in range(8))):
            assert put(f"kv/config/{name}?acquire={session}")
        with suppress(LockLostError), client.lock("config/lock", ttl=3600):
            wait_for_upload(recipe.path(STORE))
            deleted = recipe.script(f"vaylix-client --data-dir {data} del --prefix config/ --yes")
            assert deleted.returncode == 0, deleted
        recipe.commands("del other\nset config/newer kept")
        assert put(f"session/destroy/{session}")
        wait_for_upload(recipe.path(STORE))
        recipe.fill_in({"'1h ago'": moment})
        undone = recipe.sh()
        assert "removed between" in undone.stderr
        assert client.mget("config/mode", "config/newer", "other") == [b"\xff", b"kept", None]
        assert len(list(client.scan("config/*/*"))) == 10_000, undone
        assert put(f"kv/config/leader?acquire={put('session/create')['ID']}")
        for name in ("lock", *(f"free{number}" for number in range(8))):
            with client.lock(f"config/{name}", ttl=15, wait=0):
                pass


def configure_nodes(recipe: Recipe) -> dict[str, tuple[Path, Path]]:
    """Write the files of a cluster with TLS; return each node's configuration and directory."""
    recipe.write_password()
    assert recipe.borrow("Continuous backup").returncode == 0
    etc, authority = recipe.path("/etc/vaylix"), trustme.CA()
    authority.cert_pem.write_to_path(etc / "ca.pem")
    peers = ",".join(f"{name}@{host}:9173" for name, host in NODES.items())
    nodes = {}
    for name, host in NODES.items():
        issued = authority.issue_cert(recipe.local(host))
        issued.private_key_and_cert_chain_pem.write_to_path(etc / f"{name}.pem")
        # The paths of the page are those of node a.
        stem = "vaylix" if name == "a" else name
        nodes[name] = etc / f"{stem}.toml", recipe.path(f"/var/lib/{stem}")
        settings = f"""
            data-dir = "/var/lib/{stem}"
            password-file = "/etc/vaylix/password"
            follower-mode = "serve"
            bind = "{host}"
            node-id = "{name}"
            cluster-peers = "{peers}"
            ssl = true
            tls-cert = "/etc/vaylix/{name}.pem"
            tls-key = "/etc/vaylix/{name}.pem"
            tls-peer-ca = "/etc/vaylix/ca.pem"
            backup-url = "{STORE}"
            backup-key-file = "/etc/vaylix/backup.key"
            backup-interval-seconds = 1
        """
        nodes[name][0].write_text(recipe.local(settings))
    return nodes


def lose_all_machines(recipe: Recipe) -> None:
    nodes = configure_nodes(recipe)
    shell = recipe.local("vaylix-client --data-dir /var/lib/vaylix --fail --quiet")
    addresses = recipe.local(",".join(f"{host}:9173" for host in NODES.values()))

    def start(line: str) -> list[ServerProcess]:
        port = f"--port={recipe.ports[9173]}"
        return [
            stack.enter_context(
                ServerProcess(
                    data, port, *shlex.split(line.replace(str(nodes["a"][0]), str(config)))[1:]
                )
            )
            for config, data in nodes.values()
        ]

    def application():
        ca = recipe.path("/etc/vaylix/ca.pem")
        url = f"vaylix://{addresses}?ssl=true&ca_cert={ca}"
        return connect(url, user="web", password="change me 12345")

    with ExitStack() as stack:
        servers = start(f"vaylix --config {nodes['a'][0]}")
        until(lambda: recipe.script(f"{shell} set config/mode blue").returncode == 0)
        granted = recipe.script(f"{shell} <<'END'\n{recipe.text_of('Permissions')}END\n")
        assert granted.returncode == 0, granted.stderr
        with application() as client:
            assert client.incr("shop/orders") == 1
            client.set("shop/session", "ada", ex=3600)
            session = client.read("shop/session")
            wait_for_upload(recipe.path(STORE))
            # Perhaps in no upload.
            with client.lock("shop/lock", ttl=1) as lock:
                old_token = lock.token
        for server, (_, data) in zip(servers, nodes.values(), strict=True):
            server.kill()
            shutil.rmtree(data)

        restored = recipe.sh()
        assert restored.returncode == 0, restored.stderr
        servers = start(recipe.take("server").text)
        joined = recipe.sh()
        assert joined.returncode == 0, joined
        until(lambda: recipe.script(f"{shell} show cluster").stdout.count(".voter=true") == 3)

        # The new cluster survives the loss of the node that was restored.
        servers[0].kill()
        with application() as client:
            assert client.incr("shop/orders") == 2
            assert client.get("config/mode") == b"blue"
            assert client.read("shop/session").revision == session.revision
            assert 3000 < client.ttl("shop/session") <= 3600
            with client.lock("shop/lock", ttl=15) as lock:
                assert lock.token > old_token
            with pytest.raises(ServerError, match="SRV-017"):
                client.set("config/mode", "green")
        wait_for_upload(recipe.path(STORE))
        verified = recipe.script(f"vaylix backup verify --config {nodes['b'][0]}")
        assert verified.returncode == 0, verified.stderr


CONTINUOUS_BACKUP_SCENARIOS: Mapping[str, Callable[[Recipe], None]] = {
    "Continuous backup": turn_on,
    "Undo one mistake": undo,
    "All machines are lost": lose_all_machines,
    "Go back in time": go_back,
}
