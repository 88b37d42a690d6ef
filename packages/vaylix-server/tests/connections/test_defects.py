"""A programming error costs the request that meets it, and nothing else."""

from __future__ import annotations

from pathlib import Path

import pytest

import vaylix_protocol as vtp
from vaylix_protocol import Ok, Value
from vaylix_server.testing import serve_in_memory
from vaylix_storage import IS_COMPILED
from vaylix_storage.keyspace._dict_table import DictTable as Table


def outcomes(replies: list[vtp.Reply]) -> list[object]:
    return [getattr(reply, "code", reply) for reply in replies]


async def test_an_exception_in_one_request_is_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serve_in_memory(tmp_path) as server:
        client, other = await server.login(), await server.login()

        def fail(*_: object, **__: object) -> None:
            raise ZeroDivisionError("planted")

        with monkeypatch.context() as patch:
            patch.setattr("vaylix_server.status.info.Diagnostics.health", fail)
            patch.setattr("vaylix_server.snapshots.snapshotter.Snapshotter.take", fail)
            replies = await client.ask_all(
                [vtp.Set(b"k", b"v"), vtp.Health(), vtp.Save(), vtp.Get(b"k")]
            )
        assert outcomes(replies) == [Ok(), "SRV-005", "SRV-005", Value(b"v")]
        assert server.output.getvalue().count("ZeroDivisionError: planted (at ") == 2
        assert await other.ask(vtp.Get(b"k")) == Value(b"v")


@pytest.mark.skipif(IS_COMPILED, reason="methods of compiled classes cannot be replaced")
async def test_an_exception_in_one_of_many_reads_is_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("vaylix_storage.keyspace._forms.IS_NATIVE", False)
    monkeypatch.setattr("vaylix_server.vtp2.IS_NATIVE", False)
    usual = Table.value

    def value(table: Table, key: bytes, now_ms: int) -> bytes | None:
        if key == b"bad":
            raise ZeroDivisionError("planted")
        return usual(table, key, now_ms)

    def values(table: Table, keys: list[bytes], now_ms: int) -> list[bytes | None]:
        return [value(table, key, now_ms) for key in keys]

    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        await client.ask_all([vtp.Set(b"k", b"v"), vtp.Set(b"bad", bytes(1_000))])
        monkeypatch.setattr(Table, "value", value)
        monkeypatch.setattr(Table, "values", values)
        replies = await client.ask_all([vtp.Get(b"k"), vtp.Get(b"bad"), vtp.Get(b"k")])
        assert outcomes(replies) == [Value(b"v"), "SRV-005", Value(b"v")]
        assert outcomes([await client.ask(vtp.Get(b"bad"))]) == ["SRV-005"]
