"""`read`, `add`, `watch` and `lock` of the shell."""

from __future__ import annotations

import json
import os
import pty
import select
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner
from prompt_toolkit.document import Document

from vaylix_client import blocking
from vaylix_client.shell import main
from vaylix_client.shell._editor import KeywordCompleter
from vaylix_client.testing import toy_server_thread
from vaylix_protocol import Atomic, ErrorCode, error_reply

SHELL = str(Path(sys.executable).with_name("vaylix-client"))
# Leaves a child, and a daemon that ignores SIGTERM. All keep the standard output open.
FAMILY = "sleep 600 & (setsid sh -c 'trap \"\" TERM; echo ready; exec sleep 600' &)"
CURSOR = "0123456789abcdef-1842615493568512-1799429196531"


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    with toy_server_thread() as toy:
        monkeypatch.setenv("VAYLIX_URL", toy.url)
        yield toy


@pytest.fixture
def client(server):
    with blocking.connect(server.url) as client:
        yield client


def run(*words, stdin=""):
    return CliRunner().invoke(main, words, input=stdin, catch_exceptions=False)


@contextmanager
def started(*words):
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [SHELL, *words], stdin=pipe, stdout=pipe, stderr=pipe, text=True, start_new_session=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def locked(script, *options):
    return started("lock", "job", "--grace", "0.1", *options, "--", "sh", "-c", script)


@contextmanager
def terminal(*words):
    ours, theirs = pty.openpty()
    command = ["setsid", "--ctty", SHELL, *words]
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs) as process:
        seen = b""

        def converse(keys, expected):
            nonlocal seen
            os.write(ours, keys)
            while expected not in seen:
                assert select.select([ours], [], [], 60)[0], seen
                seen += os.read(ours, 4096)
            before, _, seen = seen.partition(expected)
            return before

        try:
            yield process, converse
        finally:
            process.kill()
            os.close(ours)
            os.close(theirs)


@pytest.mark.usefixtures("server")
def test_read_and_add_are_commands_like_any_other():
    assert run("add", "n/1", "-5", "ex", "60").stdout == "value=-5, ttl_ms=60000\n"
    line = run("read", "n/1").stdout
    assert line.startswith("n/1=-5, revision=")
    assert run("read", "--prefix", "n/").stdout == run("read", "prefix", "n/").stdout == line


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("lock job true", "lock needs -- and a command"),
        ("lock job --", "lock needs -- and a command"),
        ("lock -- true", "missing argument"),
        ("lock job --ttl 0 -- true", "give from 0.1"),
        ("lock job --wait nan -- true", "not a number of seconds"),
        ("lock job --grace inf -- true", "must outlast --grace"),
        ("lock job --wiat 1 -- true", "--wait"),
        ("watch", "usage: watch [--prefix] <key>"),
        ("watch a b", "usage: watch"),
        ("watch a --no-listing", "no such option"),
        ("follow", "usage: follow [--prefix] <key>"),
        ("follow --prefix a --after --no-listing", "--after needs a value"),
        *(
            (
                f"follow a --after {cursor}",
                "[CMD-005] Invalid Command Option: --after got no cursor; ",
            )
            for cursor in ("null", "2+", CURSOR[:-1], f"2+{CURSOR[:-1]}", f"{'9' * 30}+{CURSOR}")
        ),
    ],
)
def test_wrong_arguments_are_named_and_nothing_is_sent(server, words, text):
    result = run(*words.split())
    assert (result.exit_code, server.received) == (2, [])
    assert text in result.stderr


@pytest.mark.usefixtures("server")
def test_help_and_completion_know_watch_follow_and_lock():
    def offered(text):
        return [each.text for each in KeywordCompleter().get_completions(Document(text), None)]

    assert "VAYLIX_LOCK_TOKEN" in run("help", "lock").stdout == run("lock", "--help").stdout
    assert "--prefix" in run("help", "watch").stdout
    assert "--after" in run("help", "follow").stdout == run("follow", "--help").stdout
    assert [offered(text) for text in ("foll", "follow --prefix c/ --n")] == [
        ["follow"],
        ["--no-listing"],
    ]
    assert "\n  lock <name>" in run("help").stdout
    assert [offered(text) for text in ("wat", "watch -", "help loc")] == [
        ["watch"],
        ["--prefix"],
        ["lock"],
    ]


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("name", ["watch", "follow"])
def test_a_script_is_not_held_up_by_watch_or_follow(name):
    assert run("-q", stdin=f"{name} k\nping\n").stdout.endswith("PONG\n")


def test_the_command_does_not_run_without_the_lock(server, client, tmp_path):
    def attempt(*flags):
        result = run(*flags, "lock", "job", "--wait", "0", "--", "touch", str(tmp_path / "ran"))
        assert not (tmp_path / "ran").exists()
        return result.exit_code, result.stderr.partition("]")[0]

    with client.lock("job"):
        assert attempt() == (75, "[CLI-010")
    client.set("job", "data")
    assert attempt() == (1, "[CLI-012")
    assert attempt("--password", "wrong") == (4, "[SRV-008")
    server.replies[Atomic] = error_reply(ErrorCode.PERMISSION_DENIED)
    assert attempt() == (4, "[SRV-017")
    (tmp_path / "vaylix").mkdir()
    context = f'[contexts.prod]\nurls = ["vaylix://127.0.0.1:{server.port}"]\nread_only = true\n'
    (tmp_path / "vaylix/config.toml").write_text(context)
    assert attempt("--context", "prod") == (4, "the context prod is read_only; nothing was sent\n")


@pytest.fixture
def lock(client, monkeypatch):
    with client.lock("job") as held:
        monkeypatch.setenv("VAYLIX_LOCK_NAME", "job")
        monkeypatch.setenv("VAYLIX_LOCK_TOKEN", str(held.token))
        yield held


def test_a_fenced_write_is_applied_only_with_the_token_of_the_holder(client, lock, monkeypatch):
    assert run("--fenced", stdin="set k 1\nincr k\nget k\n").stdout.count("\n2\n") == 1
    assert run("--fenced", "getdel", "absent").exit_code == 5
    monkeypatch.setenv("VAYLIX_LOCK_TOKEN", str(lock.token + 1))
    for result in (run("--fenced", "del", "k"), run("--fenced", stdin="del k\n")):
        assert result.exit_code == 76
        assert "the write was not applied" in result.stderr
    assert (run("--fenced", "get", "k").stdout, client.get("k")) == ("2\n", b"2")


@pytest.mark.usefixtures("lock")
@pytest.mark.parametrize("script", ["clear", "multi\ndel k\nexec"])
def test_a_write_that_cannot_be_fenced_is_not_sent(client, script):
    client.set("k", "1")
    result = run("--fenced", stdin=script)
    assert (result.exit_code, client.get("k")) == (1, b"1")
    assert "name their keys" in result.stderr


@pytest.mark.parametrize(
    ("token", "words", "text"),
    [
        *((token, "--fenced del k", "positive number") for token in ("", "0", "-1", "x", "9" * 20)),
        ("1", "del k --fenced", "before the command"),
        ("1", "--fenced lock job -- true", "not to lock"),
    ],
)
def test_a_fence_that_would_guard_nothing_is_wrong_usage(server, monkeypatch, token, words, text):
    monkeypatch.setenv("VAYLIX_LOCK_NAME", "job")
    monkeypatch.setenv("VAYLIX_LOCK_TOKEN", token)
    result = run(*words.split())
    assert (result.exit_code, server.received) == (2, [])
    assert text in result.stderr


@pytest.mark.long
class TestProcesses:
    @pytest.fixture(autouse=True)
    def _interruptible(self, interruptible):
        pass

    def test_watch_prints_a_line_for_each_state_until_ctrl_c(self, client):
        def state():
            return {i["key"]: i["value"] for i in json.loads(shell.stdout.readline())["items"]}

        with started("watch", "--prefix", "c/", "--output", "jsonl") as shell:
            assert state() == {}
            client.mset({"c/a": "1", "c/b": "two\nlines"})
            assert state() == {"c/a": "1", "c/b": "two\nlines"}
            client.delete("c/b")
            assert state() == {"c/a": "1"}
            shell.send_signal(signal.SIGINT)
            assert shell.communicate() == ("", "vaylix-client: interrupted\n")
        assert shell.returncode == 130

    @pytest.mark.usefixtures("server")
    def test_watch_ends_when_its_reader_leaves_although_nothing_changes(self):
        with started("watch", "k") as shell:
            assert shell.stdout.readline().startswith("k=(nil)")
            shell.stdout.close()
            assert (shell.wait(), shell.stderr.read()) == (141, "")

    def test_ctrl_c_ends_a_watch_at_the_prompt_and_not_the_session(self, client):
        with terminal() as (_, converse):
            converse(b"", b"vaylix>")
            converse(b"watch k\r", b"(nil)")
            client.set("k", "changed")
            converse(b"", b"changed")
            converse(b"\x03", b"vaylix>")
            converse(b"ping\r", b"PONG")

    def test_the_job_has_token_and_streams_and_gives_the_exit_code(self, client):
        with locked("echo $VAYLIX_LOCK_TOKEN; read code; exit $code", "--value", "me") as shell:
            token = int(shell.stdout.readline())
            item = client.read("job")
            assert (item.revision, item.lock_value) == (token, b"me")
            assert shell.communicate("42\n") == ("", "")
        assert (shell.returncode, client.get("job")) == (42, None)

    def test_a_command_that_does_not_exist_releases_the_lock(self, client):
        with started("lock", "job", "--", "no-such-command") as shell:
            assert "cannot run 'no-such-command'" in shell.communicate()[1]
        assert (shell.returncode, client.get("job")) == (127, None)

    def test_signals_go_to_the_job_and_its_children_end_with_it(self, client):
        script = f"trap 'echo got' USR1 INT; {FAMILY}; while :; do wait; done"
        with locked(script) as shell:
            shell.stdout.readline()
            for number in (signal.SIGUSR1, signal.SIGINT):
                shell.send_signal(number)
                assert shell.stdout.readline() == "got\n"
            shell.terminate()
            assert shell.communicate() == ("", "")
        assert (shell.returncode, client.get("job")) == (128 + signal.SIGTERM, None)

    @pytest.mark.usefixtures("server")
    def test_the_job_reads_the_terminal_and_gets_ctrl_c_once(self):
        script = "read x; trap 'echo got' INT; trap 'echo done; exit' USR1; echo read-$x; "
        script += "sleep 600 & while :; do wait; done"
        with terminal("lock", "job", "--", "sh", "-c", script) as (shell, converse):
            converse(b"it\n", b"read-it")
            converse(b"\x03", b"got")
            shell.send_signal(signal.SIGUSR1)
            assert b"got" not in converse(b"", b"done")

    def test_a_lost_lock_ends_the_job_with_sigterm_and_then_sigkill(self, client):
        script = f"trap 'echo term' TERM; {FAMILY}; while :; do read x; done"
        with locked(script, "--ttl", "3", "--grace", "1") as shell:
            shell.stdout.readline()
            client.delete("job")
            assert shell.stdout.read() == "term\n"
            assert (shell.wait(), shell.stderr.read(9)) == (76, "[CLI-011]")
            assert "may have another owner" in shell.stderr.read()

    @pytest.mark.usefixtures("server")
    @pytest.mark.parametrize("victim", ["shell", "supervisor"])
    def test_no_process_of_the_job_outlives_a_kill(self, victim):
        with locked(f"echo $PPID; {FAMILY}; wait") as shell:
            supervisor = int(shell.stdout.readline())
            shell.stdout.readline()
            os.kill(shell.pid if victim == "shell" else supervisor, signal.SIGKILL)
            assert shell.stdout.read() == ""

    @pytest.mark.usefixtures("server")
    def test_the_job_ends_with_the_lock_while_the_shell_is_stopped(self):
        with locked("trap 'echo term; exit' TERM; echo ready; read x", "--ttl", "2") as shell:
            shell.stdout.readline()
            shell.send_signal(signal.SIGSTOP)
            assert shell.stdout.readline() == "term\n"
            shell.send_signal(signal.SIGCONT)
            assert shell.wait() == 76
            assert "the command has ended before the lock expired" in shell.stderr.read()

    def test_the_grace_period_changes_neither_renewals_nor_the_tolerated_outage(self, client):
        with locked(
            "trap 'echo term; exit' TERM; echo ready; read x", "--ttl", "2", "--grace", "600"
        ) as shell:
            shell.stdout.readline()
            assert 600 < client.ttl("job") <= 663
            assert not select.select([shell.stdout], [], [], 3)[0]
            shell.send_signal(signal.SIGSTOP)
            assert select.select([shell.stdout], [], [], 60)[0]
            assert shell.stdout.readline() == "term\n"
