"""Keys, names and paths with control characters, in the output of the programs."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from vaylix_audit import verify_copy
from vaylix_client.blocking import connect
from vaylix_server.testing import ServerProcess

pytestmark = pytest.mark.medium
MANUAL = Path(__file__).parents[2] / "docs/reference/client.md"
ODD = "a\nb\x1b[2J\x9b\u2028\u202e"
SHOWN = r"a\nb\u001b[2J\u009b\u2028\u202e"
NAMES = [
    *map(chr, range(0xA1)),
    *(ODD, SHOWN, "x\nconfig/mode\n", "\r\n", "\ufeff", "é", r"\xe9", " --prefix ", " # ", '" "'),
]


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with ServerProcess(tmp_path_factory.mktemp("data")) as server:
        yield f"vaylix://vaylix:vaylix@127.0.0.1:{server.address[1]}"


@pytest.fixture
def client(url):
    with connect(url) as connected:
        connected.clear()
        yield connected


@pytest.fixture
def sh(url, tmp_path):
    """Run a script with ODD as `$1`; return its exit code, output and errors."""

    def run(script):
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        done = subprocess.run(
            ["sh", "-c", script, "sh", ODD],
            env={**os.environ, "PATH": path, "VAYLIX_URL": url},
            cwd=tmp_path,
            capture_output=True,
            check=False,
            timeout=120,
        )
        return done.returncode, done.stdout.decode(), done.stderr.decode()

    return run


def recipe():
    return re.search(r"### Feeding keys back.*?```sh\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1]


def test_the_recipe_of_the_manual_deletes_exactly_the_matching_keys(client, sh):
    others = {"config/mode", "cache/x", ".tmp"}
    client.mset(dict.fromkeys([*others, *(f"cache/{name}.tmp" for name in NAMES)], ""))
    assert sh(recipe()) == (0, "1\n" * len(NAMES), "")
    assert set(client.list_all()) == others
    assert sh(recipe()) == (0, "", "")


def test_the_recipe_feeds_back_whole_keys_of_any_form_in_any_encoding(client, sh):
    client.mset(dict.fromkeys([*NAMES, "", "--prefix", "'a'", "{}"], ""))
    script = recipe().replace("cache/*.tmp", "*")
    assert sh(f"export PYTHONIOENCODING=ascii; {script}")[0] == 0
    assert client.dbsize() == 0


@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
def test_each_key_is_one_line_of_its_own(client, sh, encoding):
    client.mset(dict.fromkeys(NAMES, ""))
    lines = sh(f"PYTHONIOENCODING={encoding} vaylix-client keys '*'")[1].splitlines()
    assert len(lines) == len(set(lines)) == len(NAMES)
    assert {f'"{SHOWN}"', SHOWN} <= set(lines)


def test_a_loop_over_the_plain_listing_deletes_no_other_key(client, sh):
    kept = {"config/mode", "cache/red\nconfig/mode"}
    client.mset(dict.fromkeys([*kept, r"cache/CORP\nancy"], ""))
    loop = 'while IFS= read -r key; do vaylix-client -- del "$key"; done'
    assert "need --output quoted" in sh(f"vaylix-client keys 'cache/*' | {loop}")[2]
    assert set(client.list_all()) == kept
    client.set(r"other\n", "")
    assert sh("vaylix-client keys 'other*'") == (0, "other\\n\n", "")


def test_values_and_json_reach_a_pipe_unchanged(client, sh):
    client.set(ODD, ODD)
    assert sh('vaylix-client get "$1"; vaylix-client mget "$1"')[1] == f"{ODD}\n" * 2
    assert json.loads(sh("vaylix-client --output json list")[1]) == [{"key": ODD, "value": ODD}]


def test_an_export_to_a_terminal_is_escaped_and_the_same_json(client, sh):
    client.set(ODD, ODD)
    reader, terminal = os.openpty()
    with os.fdopen(reader, "rb") as shown, os.fdopen(terminal, "rb"):
        assert sh(f"vaylix-client export - > {os.ttyname(terminal)}")[0] == 0
        line = shown.readline().decode().removesuffix("\r\n")
    assert line.isprintable()
    assert json.loads(line) == {"key": ODD, "value": ODD}


@pytest.mark.long
@pytest.mark.parametrize(
    "script",
    [
        'vaylix-client incr "$1"',
        "vaylix-client --output quoted keys '*' | sed 's/^/incr /' | vaylix-client",
        "vaylix-client -c 'scan 0' -c list -c 'read prefix a' -c usage -c 'holder --prefix a'",
        'vaylix-client --file "$1"',
        'vaylix-client import "$1.jsonl"',
        'vaylix storage verify --data-dir "$1"',
        'vaylix audit tail --data-dir "$1"',
        'vaylix --data-dir "$1" config show',
        'vaylix --config "$1"',
        'vaylix-tui "$1"',
        'vaylix-tui --address "$1"',
        'vaylix healthcheck "$1"',
        'vaylix audit verify "$1"',
        'vaylix-bench run --addr "$1"',
        'vaylix-bench run "$1"',
        'vaylix-bench example-certs --out-dir "$1.d"',
    ],
)
def test_no_program_prints_the_control_characters_of_a_key_or_path(client, sh, script):
    client.set(ODD, ODD)
    output = sh(f"{script} 2>&1")[1]
    assert output.replace("\n", "").isprintable()
    assert output.count("[2J") == output.count(r"a\nb") > 0


def test_the_help_of_a_group_of_tools_keeps_its_lines(sh):
    assert "\nCommands:\n" in sh("vaylix storage 2>&1")[1]


def test_the_output_of_a_server_is_escaped_and_its_audit_records_still_verify(tmp_path):
    with (
        ServerProcess(tmp_path, "--audit-sink=stdout", "--audit-keys=*") as server,
        connect(f"vaylix://vaylix:vaylix@127.0.0.1:{server.address[1]}") as client,
    ):
        client.set(ODD, "")
    assert r"\u202e" in "".join(server.lines)
    assert all(line.isprintable() for line in server.lines)
    assert [chain.problem for chain in verify_copy(map(str.encode, server.lines))] == [None]
