"""What a long output of a tool costs."""

import io
import json
import select
import sys
from types import SimpleNamespace

import click
import msgspec
import pytest
from click.testing import CliRunner

from vaylix_server.cli.command import root_command
from vaylix_server.cli.tools import _backup_export, _common
from vaylix_storage import Store, SyncPolicy


def test_a_dump_neither_writes_nor_inspects_a_class_for_each_entry(tmp_path, monkeypatch):
    with Store.open(tmp_path / "data", sync_policy=SyncPolicy.FLUSH) as store:
        for number in range(100):
            store.set(b"%d" % number, bytes(200))
    writes = []
    monkeypatch.setattr(click, "echo", lambda text, **_: writes.append(text))
    monkeypatch.setattr(msgspec.structs, "fields", None)
    CliRunner().invoke(root_command(), f"storage dump --json --data-dir {tmp_path}/data")
    records = [json.loads(line) for text in writes for line in text.splitlines()]
    values = [each["value"] for each in records if each.get("kind") == "keyspace"]
    assert [each["key"] for each in values] == list(map(str, range(100)))
    assert 1 < len(writes) < 5


def test_an_export_is_utf_8_in_another_locale(monkeypatch):
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output := io.BytesIO(), "latin-1"))
    entry = SimpleNamespace(value="é".encode(), kind=0, expires_at_ms=0)
    assert _backup_export._export([(b"k", entry, False)]) == 1
    assert output.getvalue() == '{"key":"k","value":"é"}\n'.encode()


@pytest.mark.parametrize("value_bytes", [*range(1, 9), 42, 43, 4074, 4075, 4076, 9000])
def test_only_the_last_write_of_an_export_ends_with_a_whole_line(monkeypatch, value_bytes):
    writes = []
    monkeypatch.setattr(click, "echo", lambda data, **_: writes.append(bytes(data)))
    entry = SimpleNamespace(value=b"v" * value_bytes, kind=0, expires_at_ms=0)
    count = 2 + 100_000 // (22 + value_bytes)
    assert _backup_export._export([(b"k", entry, False)] * count) == count
    assert b"".join(writes) == b'{"key":"k","value":"%s"}\n' % entry.value * count
    assert max(map(len, writes)) <= select.PIPE_BUF
    assert not any(each.endswith((b"}", b"\n")) for each in writes[:-1])


def test_the_file_of_a_redirected_export_is_private(tmp_path, monkeypatch):
    with (tmp_path / "keys.jsonl").open("w") as file, monkeypatch.context() as patch:
        patch.setattr("sys.stdout", file)
        _backup_export._export([(b"k", SimpleNamespace(value=b"", kind=0, expires_at_ms=0), False)])
    assert (tmp_path / "keys.jsonl").stat().st_mode & 0o777 == 0o600


def test_the_lines_before_an_error_are_printed(capsys):
    def fail():
        with _common.buffered_emit() as write:
            write("first")
            raise LookupError

    with pytest.raises(LookupError):
        fail()
    assert capsys.readouterr().out == "first\n"
