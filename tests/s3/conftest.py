"""SeaweedFS as the S3 server. The nox session `s3` runs these tests with only loopback."""

import json
import shutil
import socket
import subprocess
import uuid

import pytest

from support.processes import eventually
from vaylix_s3 import vaylix_backup_stores
from vaylix_server.testing import free_ports

BUCKET = "backups"
ACCESS_KEY, SECRET_KEY = "the-access-key", "the-secret-key"


@pytest.fixture(scope="session", autouse=True)
def _require_isolation():
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        pytest.skip("needs a network namespace with only loopback: run the nox session s3")
    if shutil.which("weed") is None:
        pytest.skip("SeaweedFS is not installed")


@pytest.fixture(scope="session")
def s3_port(tmp_path_factory):
    home = tmp_path_factory.mktemp("weed")
    credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
    identity = {
        "name": "node",
        "credentials": credentials,
        "actions": ["Admin", "Read", "Write", "List"],
    }
    (home / "s3.json").write_text(json.dumps({"identities": [identity]}))
    names = [
        f"{part}.port{kind}"
        for part in ("master", "volume", "filer", "s3")
        for kind in ("", ".grpc")
    ]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    command = [
        *("weed", "server", f"-dir={home}", "-ip=127.0.0.1", "-master.telemetry=false"),
        *("-master.volumeSizeLimitMB=1024", "-volume.max=32", "-volume.minFreeSpace=0"),
        *("-s3", f"-s3.config={home}/s3.json", "-s3.port.iceberg=0"),
        *(f"-{part}.localSocket={home}/{part}.sock" for part in ("filer", "s3")),
        *(f"-{name}={port}" for name, port in ports.items()),
    ]

    def listens():
        assert server.poll() is None, (home / "log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", ports["s3.port"])) == 0

    with (
        (home / "log").open("w") as log,
        subprocess.Popen(command, cwd=home, stdout=log, stderr=log) as server,
    ):
        try:
            eventually(listens)
            master = f"-master=127.0.0.1:{ports['master.port']}.{ports['master.port.grpc']}"
            creation = f"s3.bucket.create -name {BUCKET}\n"
            subprocess.run(
                ["weed", "shell", master], input=creation, text=True, check=True, timeout=60
            )
            yield ports["s3.port"]
        finally:
            server.kill()


@pytest.fixture(autouse=True)
def _variables(monkeypatch, s3_port):
    """Give an endpoint and credentials, without which the library asks a metadata address."""
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{s3_port}")
    monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)


@pytest.fixture
def url():
    return f"s3://{BUCKET}/tests/{uuid.uuid4().hex}"


@pytest.fixture
def open_store():
    return vaylix_backup_stores()[0].open
