"""Data directories that the first release has written open unchanged (`releases/3ed27ce`)."""

from __future__ import annotations

from pathlib import Path

import pytest

import vaylix_protocol as vtp
from compat.released_data import RELEASES, unpack
from vaylix_protocol import Entries, Integer, Ok
from vaylix_server.settings import Settings
from vaylix_server.testing import WireClient, serve_in_memory
from vaylix_storage import RealVfs
from vaylix_storage.directory._archive import list_periods

DATA = RELEASES / "3ed27ce"
KEYS = {
    "plain": b"v2",
    "ключ": bytes(range(256)),
    "a": b"1",
    "renamed": b"",
    "large": b"x" * 9000,
    "counter": b"4",
}


USERS = {
    "root": "bootstrap",
    "alice": "correct-horse-1",
    "bob": "battery-staple-2",
    "žofie": "日本語passwort3",
    "carol": "changed-password-9",
}


async def entries(client: WireClient) -> dict[str, bytes]:
    reply = await client.ask(vtp.List())
    assert isinstance(reply, Entries)
    return {key.decode(): value for key, value in reply.pairs}


@pytest.mark.parametrize("shape", ["snapshot", "log_only", "key_file", "archive"])
async def test_every_key_and_the_administrator_are_there(tmp_path: Path, shape: str) -> None:
    unpack(DATA / f"{shape}.tar.xz", tmp_path)
    settings = Settings(
        data_dir=tmp_path / "data",
        port=0,
        key_file=tmp_path / "wrapping.key" if shape == "key_file" else None,
        wal_archive_dir=tmp_path / "archive" if shape == "archive" else None,
    )
    # The second start reads what this release has made of the directory.
    for _ in range(2):
        async with serve_in_memory(tmp_path, settings) as server:
            client = await server.login("bob", "bob's secret")
            assert await entries(client) == KEYS
            ttl = await client.ask(vtp.Ttl(b"a"))
            assert isinstance(ttl, Integer)
            assert ttl.value > 50 * 365 * 24 * 3600
            assert await client.ask(vtp.Set(b"plain", b"v2")) == Ok()
    if shape == "archive":
        (timeline,) = list_periods(tmp_path / "archive", vfs=RealVfs())
        assert timeline.segments[0].header.first_index == 1


@pytest.mark.medium
async def test_every_user_of_a_migrated_directory_is_there(tmp_path: Path) -> None:
    unpack(DATA / "migrated.tar.xz", tmp_path)
    for _ in range(2):
        async with serve_in_memory(tmp_path) as server:
            for user, password in USERS.items():
                client = await server.login(user, password)
            assert await entries(client) == {"app:1": b"one"}
