"""A server loses no write, audit record or backup by a shortage of file descriptors."""

import json

import pytest

import vaylix_protocol as vtp
from support.backup_site import health, site  # noqa: F401
from support.local_cluster import until
from support.shortages import ShortDirectory, shortages
from vaylix_audit import finished_logs
from vaylix_server.audit import trail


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
