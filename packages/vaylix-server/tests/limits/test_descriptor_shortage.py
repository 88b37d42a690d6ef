"""A server loses no write, audit record or backup by a shortage of file descriptors."""

import asyncio
import errno
import json
import resource
import subprocess
import sys

import pytest

import vaylix_protocol as vtp
from support.backup_site import health, site  # noqa: F401
from support.local_cluster import until
from support.processes import eventually
from support.shortages import Shortage, ShortDirectory, shortages
from vaylix_audit import finished_logs
from vaylix_server.audit import trail
from vaylix_server.testing import ServerProcess, serve_in_memory


@pytest.mark.long
@pytest.mark.exhaustive
async def test_a_server_recovers_from_a_shortage_at_any_open(site, monkeypatch):  # noqa: F811
    monkeypatch.setattr(trail, "REOPEN_SECONDS", 0.02)
    monkeypatch.setattr(trail, "GATHER_SECONDS", 0.001)
    directory = ShortDirectory(monkeypatch, site.path)
    log = site.path / "audit" / "audit.log"
    settings = {
        "wal_archive_dir": site.path / "archive",
        "wal_retain_segments": 1,
        "audit_log_path": log,
        "audit_rotate_bytes": 4096,
    }

    async def is_healthy() -> bool:
        return (await health(client))["reason"] == "none"

    async with site.server(**settings) as client:
        await site.write(client, b"first")
        for count, directory.shortage in enumerate(shortages(lengths=(5,)), 1):
            assert await client.ask(vtp.Set(b"%d" % count, b"v")) == vtp.Ok()
            site.running.server.services.audit.runtime("probe", {"padding": 4096 * "x"})
            await client.ask(vtp.Save())
            await site.write(client, b"%d" % count)
            directory.shortage.end()
            assert await client.ask(vtp.Save()) == vtp.Ok()
            await until(is_healthy)
    assert len(site.exported()) == count + 1 > 20
    lines = [line for path in [*finished_logs(log), log] for line in path.read_bytes().splitlines()]
    assert [json.loads(line)["event_type"] for line in lines].count("probe") == count


def sweep_count(metrics):
    return int(dict(metrics.pairs)[b"vaylix.storage.expiration.sweep.count"])


@pytest.mark.medium
@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="needs the prlimit of Linux")
def test_a_server_with_a_memory_limit_works_on_without_a_free_descriptor(tmp_path):
    with ServerProcess(tmp_path, "--max-memory-bytes=1GiB") as server, server.admin() as client:
        limits = resource.prlimit(server.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(server.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        assert int(dict(client.ask(vtp.Info()).pairs)[b"usage.memory_bytes"]) > 0
        assert dict(client.ask(vtp.Health()).pairs)[b"ready"] == b"true"
        client.ask_all([vtp.Set(b"k", b"v"), vtp.Expire(b"k", 1)])
        eventually(lambda: sweep_count(client.ask(vtp.Metrics())))
        resource.prlimit(server.pid, resource.RLIMIT_NOFILE, limits)


@pytest.mark.long
@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="needs the prlimit of Linux")
def test_the_memory_limit_sees_growth_without_a_free_descriptor(tmp_path):
    def memory_bytes():
        return int(dict(client.ask(vtp.Info()).pairs)[b"usage.memory_bytes"])

    with ServerProcess(tmp_path, "--max-memory-bytes=1GiB") as server, server.admin() as client:
        before, limits = memory_bytes(), resource.prlimit(server.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(server.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        # The first values fill memory that the process has freed since its start.
        for number in range(256):
            assert client.ask(vtp.Set(b"%d" % number, b"v" * 2**18)) == vtp.Ok()
        assert memory_bytes() > before + 2**24
        resource.prlimit(server.pid, resource.RLIMIT_NOFILE, limits)


EMBEDDING_PROGRAM = """
import asyncio, os, pathlib, sys
import vaylix_protocol as vtp
from vaylix_server.testing import serve_in_memory

async def memory_bytes(path):
    async with serve_in_memory(pathlib.Path(path)) as server:
        client = await server.login()
        return int(dict((await client.ask(vtp.Info())).pairs)[b"usage.memory_bytes"])

asyncio.run(memory_bytes(sys.argv[1]))
os.closerange(3, 64)
files = [open(os.devnull) for _ in range(64)]
print(asyncio.run(memory_bytes(sys.argv[1])))
"""


@pytest.mark.long
def test_a_program_may_reuse_all_descriptors_between_two_embedded_servers(tmp_path):
    program = [sys.executable, "-c", EMBEDDING_PROGRAM, tmp_path]
    assert int(subprocess.check_output(program)) > 0


@pytest.mark.medium
async def test_periodic_work_goes_on_after_a_step_has_lacked_a_descriptor(tmp_path, monkeypatch):
    async def has_swept():
        return sweep_count(await client.ask(vtp.Metrics()))

    loop = asyncio.get_running_loop()
    failure = loop.create_future()
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        with monkeypatch.context() as patch:
            patch.setattr(loop, "call_exception_handler", failure.set_result)
            patch.setattr(server.server.services.snapshotter, "poll", Shortage().open)
            assert (await failure)["exception"].errno == errno.EMFILE
        await client.ask_all([vtp.Set(b"k", b"v"), vtp.Expire(b"k", 1)])
        await until(has_swept)
