"""Dumps on the server: their files, their checks, and the paths that are refused."""

import hashlib
import json
from pathlib import Path

import pytest

from vaylix_protocol import BackupVerify, BackupVerifyFrom, CountReply, RestoreCheck


def sidecar_of(dump):
    document = json.loads(dump)
    copied = ("created_at_ms", "source_engine_version", "source_sequence")
    return {
        "manifest_version": 1,
        "backup_version": document["version"],
        **{name: document[name] for name in copied},
        "entry_count": len(document["entries"]),
        "byte_len": len(dump),
        "hash_algorithm": "sha256",
        "sha256": hashlib.sha256(dump).hexdigest(),
    }


def dump_of(version):
    """Return a dump with a key that lives and one that has expired."""
    value = {"value": "v"} if version == 1 else {"value_base64": "dg==", "version": 1}
    ends = {"backups:live": None, "backups:dead": 1}
    entries = [{"key": key, "expires_at_ms": end, **value} for key, end in ends.items()]
    source = {"created_at_ms": 1, "source_engine_version": 3, "source_sequence": 2}
    return json.dumps({"version": version, **source, "entries": entries})


def test_a_dump_has_a_sidecar_that_describes_it(admin):
    assert admin.say("backup to table/a.json") == "OK"
    assert admin.say("set backups:1 one") == "OK"
    assert admin.say("backup to table/a.json") == "OK"
    directory = Path(admin.entries("info")["runtime.backup_dir"])
    dump = (directory / "table/a.json").read_bytes()
    sidecar = sidecar_of(dump)
    written = (directory / "table/a.json.manifest.json").read_text(encoding="utf-8")
    assert written == json.dumps(sidecar, indent=2)
    verified = admin.entries("backup verify from table/a.json")
    assert list(verified) == ["status", "entries", "entry_count", "sha256", "time_ms"]
    assert verified["time_ms"] == str(sidecar["created_at_ms"])
    assert (verified["status"], verified["sha256"]) == ("ok", sidecar["sha256"])
    assert admin.say("set backups:1 two") == "OK"
    count = verified["entries"]
    admin.check(f"""
        restore check from table/a.json => {count}
        get backups:1                   => two
        restore from table/a.json       => {count}
        get backups:1                   => one
    """)
    (directory / "table/a.json").write_bytes(dump.replace(b"backups:1", b"backups:2"))
    admin.check("""
        backup verify from table/a.json => SRV-029
        restore check from table/a.json => SRV-029
        restore from table/a.json       => SRV-029
        get backups:1                   => one
    """)


@pytest.mark.parametrize("version", [1, 2])
def test_live_entries_are_counted_and_only_verifying_needs_a_sidecar(node, admin, version):
    dump = dump_of(version)
    assert admin.ask(BackupVerify(dump)).pairs == (
        *((b"status", b"ok"), (b"entries", b"1"), (b"entry_count", b"2")),
        (b"sha256", hashlib.sha256(dump.encode()).hexdigest().encode()),
        (b"checksum", b"missing"),
        (b"time_ms", b"1"),
    )
    assert admin.ask(RestoreCheck(dump)) == CountReply(1)
    (node.data / "backups/bare.json").write_text(dump, encoding="utf-8")
    admin.check("""
        backup to before.json        => OK
        backup verify from bare.json => SRV-004
        restore check from bare.json => 1
        exists backups:live          => false
        restore from bare.json       => 1
        get backups:live             => v
        exists backups:dead          => false
    """)
    assert admin.say("restore from before.json").isdigit()


def test_other_versions_of_a_dump_are_refused(admin):
    reply = admin.ask(BackupVerify(dump_of(3)))
    assert reply.code == "SRV-029"
    assert "unsupported backup version 3" in reply.message
    assert admin.ask(RestoreCheck(dump_of(3))).code == "ENG-009"


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"manifest_version": 2}, "unsupported manifest version 2"),
        ({"hash_algorithm": "md5"}, "unsupported hash algorithm md5"),
        ({"entry_count": 1}, "backup manifest does not match dump"),
        ({"byte_len": 1}, "backup manifest does not match dump"),
        ({"sha256": None}, ""),
    ],
)
def test_a_sidecar_has_to_fit(node, admin, change, said):
    dump = dump_of(2).encode()
    (node.data / "backups/odd.json").write_bytes(dump)
    sidecar = json.dumps(sidecar_of(dump) | change)
    (node.data / "backups/odd.json.manifest.json").write_text(sidecar, encoding="utf-8")
    reply = admin.ask(BackupVerifyFrom("odd.json"))
    assert reply.code == "SRV-029"
    assert reply.message.startswith(f"backup verification failed: {said}")


def test_paths_stay_in_the_backup_directory(admin, tmp_path):
    directory = Path(admin.entries("info")["runtime.backup_dir"])
    (directory / "link.json").symlink_to(tmp_path / "outside.json")
    (directory / "away").symlink_to(tmp_path)
    (directory / "alias.json").symlink_to(directory / "inside.json")
    (tmp_path / "there.json").write_text(dump_of(2), encoding="utf-8")
    admin.check(f"""
        backup to ../outside.json                => SRV-027
        backup to {tmp_path}/outside.json        => SRV-027
        backup to link.json                      => SRV-027
        backup to {directory}/inside.json        => OK
        backup to alias.json                     => SRV-027
        backup to table/../inside.json           => SRV-027
        backup to {tmp_path}/new/outside.json    => SRV-027
        backup to away/new/outside.json          => SRV-027
        restore from away/there.json             => SRV-027
        restore from {tmp_path}/there.json       => SRV-027
        restore check from ../data/keyring.bin   => SRV-027
        restore from none.json                   => SRV-004
        backup verify from none.json             => SRV-004
    """)
    assert list(tmp_path.iterdir()) == [tmp_path / "there.json"]
    for path in ("alias.json", directory / "inside.json"):
        assert admin.say(f"restore check from {path}").isdigit()
