"""Users, TLS, the audit log and the console work the same with a data engine."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path

import pytest
import trustme

from vaylix_audit import read_records
from vaylix_client import connect
from vaylix_client.errors import PermissionDeniedError, UnsupportedCommandError
from vaylix_server.app.server import compose
from vaylix_server.settings import Settings
from vaylix_server.testing import MemoryEngine
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import open_console

ENGINE = {"port": 0, "data_engine": "in-memory", "data_engine_url": "anywhere"}
ANN = {"username": "ann", "password": "a long Password 1"}


def test_users_tls_and_audit_work_with_a_data_engine(tmp_path: Path) -> None:
    authority = trustme.CA()
    issued = authority.issue_cert("127.0.0.1")
    issued.private_key_and_cert_chain_pem.write_to_path(tmp_path / "cert")
    context = ssl.create_default_context()
    authority.configure_trust(context)
    files = {"tls_cert": tmp_path / "cert", "tls_key": tmp_path / "cert"}
    settings = Settings(
        **ENGINE, **files, ssl=True, audit_commands=True, data_dir=tmp_path / "data"
    )

    async def use() -> None:
        async with compose(settings, extra_plugins=[MemoryEngine()]) as server:
            url = f"vaylix://{server.address}"
            async with await connect(url, ssl=context) as admin:
                await admin.set("a", "1")
                await admin.create_user(**ANN)
                await admin.create_role("reader")
                await admin.grant_permission("read", "reader", pattern="a*")
                await admin.grant_role("reader", "ann")
                with pytest.raises(UnsupportedCommandError, match="count them"):
                    await admin.dbsize()
            login = {"user": ANN["username"], "password": ANN["password"]}
            async with await connect(url, ssl=context, **login) as ann:
                assert await ann.get("a") == b"1"
                with pytest.raises(PermissionDeniedError):
                    await ann.set("a", "2")

    asyncio.run(use())
    seen = [str(record) for record in read_records(tmp_path / "data" / "audit.log", count=100)]
    assert any("SET" in text.upper() and "ann" in text for text in seen)


@pytest.mark.medium
def test_the_console_shows_the_keys_and_what_is_wrong(tmp_path: Path) -> None:
    async def drive_console() -> None:
        settings = Settings(**ENGINE, data_dir=tmp_path / "data")
        async with compose(settings, extra_plugins=[MemoryEngine()]) as server:
            async with await connect(f"vaylix://{server.address}") as client:
                for number in range(30):
                    await client.set(f"user:{number}", "Ada")
            console = ConsoleSettings(
                name="here", addresses=(server.address,), user="vaylix", password="vaylix"
            )
            async with open_console(console) as hands:
                await hands.see("One node, ready")
                await hands.press("2", "slash")
                await hands.write("user:1*")
                await hands.press("enter")
                await hands.see("11 found at")
                await hands.see("Ada")

    asyncio.run(drive_console())
