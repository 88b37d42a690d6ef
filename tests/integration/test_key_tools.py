"""The shell's commands on many keys and on locks, against a real server."""

import json
import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from vaylix_client.blocking import connect
from vaylix_client.shell import main
from vaylix_server.testing import ServerProcess

pytestmark = pytest.mark.medium
PASSWORD = "LongPassword123"


def url_of(server, login="vaylix:vaylix"):
    return f"vaylix://{login}@127.0.0.1:{server.address[1]}"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with ServerProcess(tmp_path_factory.mktemp("data"), "--max-keys-per-batch=100") as process:
        with connect(url_of(process)) as client:
            client.create_user("ada", PASSWORD)
            client.create_role("app")
            client.grant_permission("read", "app", pattern="app/*")
            client.grant_role("app", "ada")
        yield process


@pytest.fixture
def client(server):
    with connect(url_of(server)) as connected:
        connected.clear()
        yield connected


@pytest.fixture
def shell(server, capfd):
    """Run the command in this process; return its exit code, output and errors."""

    def run(*words, login="vaylix:vaylix"):
        with pytest.raises(SystemExit) as end:
            main(["--url", url_of(server, login), *words])
        return (end.value.code, *capfd.readouterr())

    return run


def fill(client, template, count, value="v"):
    for start in range(0, count, 100):
        client.mset({template.format(n): value for n in range(start, min(count, start + 100))})


def test_a_literal_prefix_is_deleted_in_batches_that_the_server_accepts(client, shell):
    fill(client, "c?*/{}", 2500)
    client.mset({"ca*/1": "", "c?x/1": "", "c?*": ""})
    code, out, _ = shell("--output", "jsonl", "del", "--prefix", "c?*/", "--yes")
    assert (code, json.loads(out)) == (0, {"type": "count", "value": 2500})
    assert client.dbsize() == 3


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        (["del", "--prefix", "app/"], 2, "with --yes, this deletes 2 keys"),
        (["DELETE", "--prefix=app/"], 2, "with --yes"),
        (["del", "--yes", "--prefix", ""], 2, "not empty"),
        (["del", "--yes", "--prefix", "x", "--prefix", "app/"], 2, "one prefix"),
        (["del", "app/0", "--prefix"], 2, "usage"),
        (["del", "--prefix", "app/*", "--yes"], 0, "plain character"),
        (["-c", "multi", "-c", "del --prefix app/ --yes"], 2, "transaction"),
        (["--fenced", "del", "--prefix", "app/", "--yes"], 2, "--fenced does not go"),
        (["--", "del", "--prefix", "app/", "--yes"], 0, ""),
        (["del", "--", "--prefix", "app/", "--yes"], 0, ""),
        (["-c", 'del "--prefix" app/ --yes'], 0, ""),
    ],
)
def test_no_prefix_is_deleted_by_mistake(client, shell, monkeypatch, words, code, text):
    monkeypatch.setenv("VAYLIX_LOCK_NAME", "job")
    monkeypatch.setenv("VAYLIX_LOCK_TOKEN", "5")
    fill(client, "app/{}", 2)
    ended, _, errors = shell(*words)
    assert (ended, client.dbsize()) == (code, 2)
    assert text in errors


def test_a_transaction_that_was_given_up_deletes_no_prefix(client, shell, tmp_path):
    client.mset({"a/1": "", "b/1": ""})
    script = tmp_path / "script"
    script.write_text("multi\nmistake\ndel --prefix a/ --yes\nexec\ndel --prefix b/ --yes\n")
    shell("--file", str(script))
    assert list(client.scan()) == ["a/1"]


def test_a_refused_deletion_says_how_far_it_came(client, shell):
    fill(client, "app/{}", 2)
    code, _, errors = shell("del", "--prefix", "app/", "--yes", login=f"ada:{PASSWORD}")
    assert (code, client.dbsize()) == (4, 2)
    assert "0 of 2 keys" in errors


@pytest.mark.parametrize(("answer", "code", "left"), [(b"y\n", 0, 0), (b"\n", 1, 2)])
def test_at_a_terminal_the_deletion_asks(server, client, answer, code, left):
    fill(client, "app/{}", 2)
    keyboard, terminal = pty.openpty()
    os.write(keyboard, answer)
    program = Path(sys.executable).with_name("vaylix-client")
    command = [program, "--url", url_of(server), "del", "--prefix", "app/"]
    done = subprocess.run(command, stdin=terminal, capture_output=True, check=False)
    os.close(keyboard)
    os.close(terminal)
    assert b"This deletes 2 keys" in done.stderr
    assert (done.returncode, client.dbsize()) == (code, left)
