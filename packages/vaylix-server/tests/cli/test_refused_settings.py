"""`config show` names each setting that a start would refuse, in the words of the start."""

import asyncio
import io
import os
from pathlib import Path
from typing import NamedTuple

import pytest
import trustme
from click.testing import CliRunner

from support.nodes import until
from vaylix_server import Settings
from vaylix_server.app.server import compose
from vaylix_server.cli.command import root_command
from vaylix_server.errors import ServerError, SettingsError
from vaylix_server.settings import flag_of, read_configuration
from vaylix_server.telemetry.event_log import EventLog


class Case(NamedTuple):
    # Words of the refusal.
    phrase: str
    # By the name of a field or a variable.
    given: dict[str, str]
    files: tuple[tuple[str, bytes], ...] = ()


PEM = trustme.CA().cert_pem.bytes()
URL = "postgres://ann:hunter2@db/x"
MEMBER = {"node_id": "a", "cluster_peers": "a@127.0.0.1:1"}
TLS = {"ssl": "true", "tls_cert": "both.pem", "tls_key": "both.pem"}
JOINED = (("ca.pem", PEM.strip() + PEM),)
CASES = {
    "no password": Case("default password is only for loopback", {"bind": "0.0.0.0"}),
    "user": Case("--user ann has no password", {"user": "ann"}),
    "peer password": Case(
        "cannot use the default credentials", MEMBER | {"cluster_peers": "a@192.0.2.1:1"}
    ),
    "typo": Case("VAYLIX_PASSWD is not a setting", {"VAYLIX_PASSWD": "hunter2"}),
    "other typo": Case("VAYLIX_MAX_MEMORY is not a setting", {"VAYLIX_MAX_MEMORY": "1"}),
    "list": Case("--audit-keys has the brackets", {"audit_keys": "[a/*]"}),
    "list of plugins": Case("would disable no plugin", {"disable_plugins": "[resp]"}),
    "hold": Case("cannot roll back to version 9", {"state_machine_version_max": "9"}),
    "credentials": Case("--memory-quotas takes no URL", {"memory_quotas": URL}),
    "url as number": Case("'postgres://...' for --max-key-bytes", {"max_key_bytes": URL}),
    "overruled url": Case(
        "is postgres://...,",
        {"VAYLIX_CONFIG": "a", "VAYLIX_BIND": "127.0.0.1"},
        (("a", f'bind = "{URL}"'.encode()),),
    ),
    "wrong type": Case(
        "password in a must be", {"VAYLIX_CONFIG": "a", "user": "ann"}, (("a", b"password = 12"),)
    ),
    "backup of memory": Case(
        "--backup-url cannot be used",
        {"storage_backend": "memory", "backup_url": "backup", "backup_key_file": "key"},
    ),
    "quotes": Case("VAYLIX_LOG_FORMAT is in quotes", {"VAYLIX_LOG_FORMAT": '"json"'}),
    "whitespace": Case("--wal-archive-dir has quotes or whitespace", {"wal_archive_dir": "a "}),
    "url as path": Case("--backup-dir", {"backup_dir": "s3://bucket"}),
    "number": Case("for --max-connections", {"max_connections": "many"}),
    "password file": Case(
        "replication password file nodes",
        {"replication_password_file": "nodes"},
        (("nodes", b"hunter2 \n"),),
    ),
    "large file": Case("larger than 1 MiB", {"VAYLIX_CONFIG": "a"}, (("a", b"#" * 2**20 + b"#"),)),
    "unknown line": Case("unknown setting 'prot'", {"VAYLIX_CONFIG": "a"}, (("a", b"prot = 1"),)),
    "overruled": Case(
        "VAYLIX_BIND overrules it",
        {"VAYLIX_CONFIG": "a", "VAYLIX_BIND": "127.0.0.1"},
        (("a", b'bind = "localhost"'),),
    ),
    "tls off": Case("--tls-min-version has no effect", {"tls_min_version": "1.3"}),
    "tls file": Case("--tls-peer-ca requires --ssl", {"tls_peer_ca": "both.pem"}),
    "joined pem": Case("ca.pem", TLS | {"tls_peer_ca": "ca.pem"}, JOINED),
    "tls key": Case("cannot read missing", TLS | {"tls_key": "missing"}),
    "no audit log": Case(
        "--audit-commands has no effect", {"storage_backend": "memory", "audit_commands": "true"}
    ),
    "unused key": Case("VAYLIX_STORAGE_KEY has no effect", {"VAYLIX_STORAGE_KEY": "5a" * 32}),
    "upstream": Case("would take writes alone", {"replication_upstream": "127.0.0.1:1"}),
    "ack mode": Case("for --write-ack-mode", {"write_ack_mode": "most"}),
    "protocol": Case("'other' for --listen", {"listen": "other=127.0.0.1:0"}),
    "sink": Case("for --audit-sink", {"audit_sink": "other://"}),
    "bind host": Case("check --bind a..b", {"bind": "a..b", "password": "p"}),
    "metrics host": Case("check --http-bind", {"http_bind": "a..b:0"}),
    "wrapping key": Case("other.key", {"key_file": "other.key"}, (("other.key", b"5a" * 32),)),
    "backup key": Case("backup.key", {"backup_url": "backup", "backup_key_file": "backup.key"}),
    "audit key": Case("is not the key that signs", {}, (("data/audit.key", b"5a"),)),
    "audit log": Case("is a directory", {"audit_log_path": "data/wal"}),
    "engine": Case("last kept by --data-engine other", {}, (("data/data-engine", b"other\n"),)),
    "backend": Case(
        "belong to --storage-backend other",
        {"data_dir": "plugin"},
        (("plugin/storage-backend", b"other 1\n"),),
    ),
    "restore": Case("was interrupted", {}, (("data/storage-backend", b"other restoring\n"),)),
    "cluster state": Case("cannot be read", {}, (("data/cluster-state.json", b"{"),)),
}


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path("both.pem")
    Path("key").write_text("5a" * 32)


def server(**settings):
    return compose(Settings(data_dir=Path("data"), port=0, **settings), log=EventLog(io.StringIO()))


def contents():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


def arrange(monkeypatch, *cases):
    """Write the files and set the variables of the cases, and return their flags."""
    flags = {"data_dir": "data", "port": "0"}
    for case in cases:
        for name, content in case.files:
            Path(name).parent.mkdir(exist_ok=True)
            Path(name).write_bytes(content)
        for name, text in case.given.items():
            if name.isupper():
                monkeypatch.setenv(name, text)
            else:
                flags[name] = text
    return flags


async def shown(flags):
    """Return the exit code of `config show`, and the lines of its refusal."""
    words = [flag_of(name) + ("" if text == "true" else f"={text}") for name, text in flags.items()]
    before = contents()
    result = await asyncio.to_thread(CliRunner().invoke, root_command(), [*words, "config", "show"])
    assert contents() == before
    assert (result.stdout, "hunter2" in result.stderr) == ("", False)
    return result.exit_code, result.stderr.splitlines()


async def started(flags):
    """Return the same as `shown`, for a start."""

    async def start():
        (read := read_configuration(flags, os.environ)).check()
        async with compose(read.settings, log=EventLog(io.StringIO())):
            pass

    with pytest.raises(ServerError) as refusal:
        await start()
    is_usage = isinstance(refusal.value, SettingsError)
    return (2, [f"Error: {refusal.value}"]) if is_usage else (1, [str(refusal.value)])


@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
async def test_a_refusal_is_foreseen_beside_a_running_server(monkeypatch, name):
    async with server():
        flags = arrange(monkeypatch, CASES[name])
        code, lines = await shown(flags)
    assert (code, lines) == await started(flags)
    assert CASES[name].phrase in lines[0]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("given", "phrase"),
    [
        ({"node_id": "b"}, "directory of the member a"),
        ({"storage_backend": "memory"}, "cannot keep the log of a cluster"),
    ],
)
async def test_what_the_directory_of_a_member_refuses_is_foreseen(monkeypatch, given, phrase):
    async with server(**MEMBER):
        await until(Path("data/cluster-state.json").exists)
    flags = arrange(monkeypatch) | given
    code, lines = await shown(flags)
    assert (code, lines) == await started(flags)
    assert phrase in lines[0]


async def test_a_directory_that_may_not_be_entered_may_be_that_of_a_read_replica(monkeypatch):
    def scandir(path):
        raise PermissionError(path)

    settings = Settings(data_dir=Path("data"), replication_upstream="127.0.0.1:1")
    with pytest.raises(SettingsError, match="would take writes alone"):
        await compose(settings).check()
    monkeypatch.setattr(os, "scandir", scandir)
    (warning,) = await compose(settings).check()
    assert warning.startswith("--replication-upstream has no effect")


@pytest.mark.medium
@pytest.mark.parametrize(
    "names",
    [
        "no password,typo,other typo,list,list of plugins,hold,credentials,quotes,number",
        "user,whitespace,password file,unknown line,tls off,unused key,upstream,sink,ack mode",
        "url as path,joined pem,tls key,protocol,metrics host,wrapping key,backup key,audit key",
        "peer password,overruled,engine,audit log,tls file,tls off",
    ],
)
async def test_independent_refusals_are_named_in_one_run(monkeypatch, names):
    cases = [CASES[name] for name in names.split(",")]
    async with server():
        code, lines = await shown(arrange(monkeypatch, *cases))
    assert code == 2
    assert [case.phrase for case in cases if case.phrase not in "\n".join(lines)] == []
    assert len(lines) == len(cases)


@pytest.mark.medium
@pytest.mark.parametrize(
    "flags",
    [
        {"bind": "0.0.0.0", "password_file": "missing"},
        {"bind": URL},
        TLS | {"tls_cert": '"both.pem"'},
        MEMBER | {"cluster_peers": "a"},
        {"backup_url": "'backup'", "backup_key_file": "key"},
        {"data_dir": "'data'", "replication_upstream": "127.0.0.1:1"},
        {"protocol_options": "'resp-scripts=off'"},
    ],
)
async def test_what_only_follows_from_a_refused_value_is_not_named(flags):
    assert await shown(flags) == await started(flags)
