"""One command, scripts and pipes: what they print, how they end, how they log in."""

import io

import pytest
from click.testing import CliRunner

from vaylix_client.contexts import read_contexts
from vaylix_client.shell import main
from vaylix_client.shell._flags import Flags, shell_settings
from vaylix_client.shell._input import GivenInput
from vaylix_client.shell._loop import run_shell
from vaylix_client.shell._screen import Screen
from vaylix_client.testing import Fault, ToyServer, toy_server_thread
from vaylix_protocol import (
    Auth,
    Backup,
    ClusterJoin,
    ClusterRemove,
    CountReply,
    Discard,
    DropUser,
    Entries,
    ErrorCode,
    ErrorReply,
    Health,
    Info,
    MaintenanceOff,
    MaintenanceOn,
    Ok,
    PromoteFollower,
    Restore,
    RestoreFrom,
    Save,
    Set,
    ShowCluster,
    Value,
    error_reply,
    help_text,
)


@pytest.fixture
def server():
    with toy_server_thread() as toy:
        toy.store.values = {b"visits": b"5"}
        yield toy


@pytest.fixture(autouse=True)
def nobodys_home(tmp_path, monkeypatch):
    """Give each test a configuration of its own."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return tmp_path


def run(*arguments, stdin=b""):
    return CliRunner().invoke(main, list(map(str, arguments)), input=stdin, catch_exceptions=False)


def on(server, *arguments, stdin=b""):
    return run("--port", server.port, *arguments, stdin=stdin)


# One command


@pytest.mark.parametrize(
    ("words", "output"),
    [
        (["get", "visits"], "5\n"),
        (["get visits"], "5\n"),
        (["set", "n", "-5"], "OK\n"),
        (["-c", "incr visits", "-c", "get visits"], "6\n6\n"),
        (["-c", "multi\nincr visits\nexec"], "OK\nQUEUED\n6\n"),
    ],
)
def test_the_result_is_printed_and_nothing_else(server, words, output):
    result = on(server, *words)
    assert (result.stdout, result.stderr, result.exit_code) == (output, "", 0)


def test_each_argument_is_one_token_whatever_is_in_it(server):
    value = "a \"b\"\\n 'c'\nd"
    on(server, "set", "my key", value)
    assert on(server, "get", "my key").stdout == f"{value}\n"
    assert server.store.values[b"my key"] == value.encode()


FLAGS = [name for each in main.params for name in each.opts if name.startswith("-")]


@pytest.mark.parametrize("flag", [*FLAGS, "--help", "-h", "-qh", "-qc", "-cget k", "--url=s3cret"])
def test_a_flag_behind_the_command_is_refused_and_nothing_is_sent(flag):
    # Without a server, a command that was sent would end with 3.
    for words in (["del", "k", flag, "x"], ["--ssl", "del", flag, "k"], ["mset", flag, "v"]):
        result = run("--port", 0, *words)
        assert (result.exit_code, result.stdout) == (2, "")
        assert "goes before the command" in result.stderr or "help COMMAND" in result.stderr
        assert "s3cret" not in result.stderr


@pytest.mark.parametrize(
    "line",
    [
        "set k --url x",
        "set k v --fenced",
        "ping --port=1",
        "cluster maintenance on --quiet",
        "mset a -- --url x",
        "--value-file - set k --url=x",
        "watch k --url x",
        "lock job --url=x -- true",
        "export -q",
        "import - --port 1",
    ],
)
def test_every_kind_of_command_says_where_a_flag_belongs(line):
    result = run("--port", 0, *line.split())
    assert (result.exit_code, "goes before the command" in result.stderr) == (2, True)


@pytest.mark.parametrize(
    ("line", "stored"),
    [
        ("set k --help", {"k": "--help"}),
        ("setex k 60 --url=x", {"k": "--url=x"}),
        ("mset a -q b --fenced", {"a": "-q", "b": "--fenced"}),
        ("mset -cache 1 --other 2 -5 3", {"-cache": "1", "--other": "2", "-5": "3"}),
        ("set -- --url x", {"--url": "x"}),
        ("set k -- --help", {"k": "--help"}),
        ("-- mset --url 1 -- 2", {"--url": "1", "--": "2"}),
        ("set k -- nx", {"k": "--"}),
        ("set -- v", {"--": "v"}),
        ("--value-file - set -- --url", {"--url": "piped"}),
    ],
)
def test_values_and_words_behind_two_dashes_are_data(server, line, stored):
    server.store.values = {}
    assert on(server, *line.split(), stdin=b"piped").exit_code == 0
    assert {key.decode(): value.decode() for key, value in server.store.values.items()} == stored


def test_two_dashes_are_not_deleted_as_a_key(server):
    server.store.values = {b"--": b"1", b"-q": b"2"}
    assert on(server, "del", "--", "-q").stdout == "1\n"
    assert server.store.values == {b"--": b"1"}


def test_an_address_goes_into_url_and_not_into_host(server):
    address = f"127.0.0.1:{server.port}"
    assert run("--url", address, "get", "visits").stdout == "5\n"
    assert "write --url HOST:PORT" in run("--host", address, "get", "visits").stderr


def test_help_and_mistakes_need_no_server():
    assert run("--port", 0, "help").stdout.startswith(f"{help_text()}\n")
    assert "Example: set greeting" in run("--port", 0, "help", "set").stdout
    assert run("--port", 0, "gett", "visits").exit_code == 2


def test_ssl_without_a_value_leaves_the_command_alone():
    result = run("--ssl", "--port", 0, "gett", "visits")
    assert "unknown command: gett" in result.stderr


def test_a_dump_goes_into_a_file_and_comes_back(server):
    dump = '{"version":2,"entries":[]}'
    server.replies = {Backup: Value(dump.encode()), Restore: Value(b"")}
    saved = on(server, "backup").stdout
    assert saved == f"{dump}\n"
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        on(server, "restore", stdin=saved.encode(encoding))
        assert server.received[-1] == Restore(dump)
    on(server, stdin=f"restore {saved}".encode())
    assert server.received[-1] == Restore(dump)


def test_a_dump_that_is_too_large_for_a_request_has_another_way(server):
    way = "restore from FILE"
    server.replies = {Restore: error_reply(ErrorCode.QUOTA_EXCEEDED)}
    refused = on(server, "restore", stdin=b"{}")
    assert (refused.exit_code, way in refused.stderr) == (1, True)
    refused = on(server, "restore", stdin=b"x" * 9_000_000)
    assert (refused.exit_code, way in refused.stderr) == (1, True)


def test_the_name_of_a_dump_is_no_dump(server):
    server.replies = {
        Restore: error_reply(ErrorCode.SNAPSHOT_DECODING_FAILED, detail="Expecting value")
    }
    assert "takes the dump itself" in on(server, "restore", "nightly/all.json").stderr
    assert "takes the dump itself" not in on(server, "restore", "{}").stderr


# Exit codes


@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("save", 1),
        ("get " + "k" * 70_000, 1),
        ("gett visits", 2),
        ("get", 2),
        ("drop user ada", 4),
        ("get nobody", 5),
        ("cluster join a b:1", 9),
        ("set n 1", 9),
        ("info", 3),
    ],
)
@pytest.mark.parametrize("way", ["arguments", "pipe"])
def test_a_refusal_stops_with_a_code_for_its_kind(server, line, code, way):
    server.replies = {
        Save: error_reply(ErrorCode.RATE_LIMITED),
        DropUser: error_reply(ErrorCode.PERMISSION_DENIED),
        ClusterJoin: error_reply(ErrorCode.ACK_UNAVAILABLE),
    }
    server.faults = {Set: Fault.SWALLOW, Info: Fault.DROP}
    if way == "arguments":
        result = on(server, *line.split())
        assert result.stdout == ""
    else:
        result = on(server, "--fail", stdin=f"ping\n{line}\nping\n".encode())
        assert result.stdout.count("PONG") == 1
    assert result.exit_code == code
    assert result.stderr.count("\n") == 1


def test_no_server_and_no_login_have_their_codes(server):
    assert run("--port", 0, "get", "visits").exit_code == 3
    assert on(server, "--password", "wrong", "get", "visits").exit_code == 4
    assert run("--url", "redis://db", "get", "visits").exit_code == 2


def test_a_value_that_did_not_exist_before_is_no_failure(server):
    assert on(server, "set", "new", "1", "get").exit_code == 0


# Scripts

FILES = {
    "comments": b"# seed\n\n  # more\nset a 1\nset b 2\n",
    "json": b'set a 1\nset b 2\nset c {"a": 1}\n',
    "mark": "set a 1\nset b 2\n".encode("utf-8-sig"),
    "utf-16": "set a 1\r\nset b 2\r\n".encode("utf-16"),
    "two files in one": b"set a 1\n" + "set b 2".encode("utf-8-sig"),
}


@pytest.mark.parametrize("way", ["file", "pipe"])
@pytest.mark.parametrize("content", FILES.values(), ids=FILES)
def test_scripts_are_read_as_people_save_them(server, tmp_path, content, way):
    if way == "file":
        (tmp_path / "seed.txt").write_bytes(content)
        result = on(server, "--fail", "--file", tmp_path / "seed.txt")
    else:
        result = on(server, "--fail", "--quiet", stdin=content)
    assert result.exit_code == 0
    assert set(result.stdout.split()) == {"OK"}
    assert (server.store.values[b"a"], server.store.values[b"b"]) == (b"1", b"2")
    assert server.store.values.get(b"c", b'{"a": 1}') == b'{"a": 1}'


def test_utf16_without_a_mark_is_named(server):
    result = on(server, stdin="ping\n".encode("utf-16-le"))
    assert "NUL characters; save the text as UTF-8" in result.stdout


def test_a_quiet_pipe_goes_on_after_a_refusal_and_keeps_its_exit_code(server):
    result = on(server, "--quiet", stdin=b"get nobody\ngett\nget visits\n")
    refusal = "[CMD-002] Unknown Command: unknown command: gett"
    assert (result.stdout, result.exit_code) == (f"NOT_FOUND\n{refusal}\n5\n", 0)


def test_a_quiet_pipe_has_one_answer_for_each_line_also_without_a_login(server):
    result = on(server, "--quiet", "--password", "wrong", stdin=b"ping\n")
    assert (result.stdout, "[SRV-008]" in result.stderr) == ("PONG\n", True)


@pytest.mark.parametrize(
    ("wrong", "exit_code"), [("gett a", 2), ("exec", 1), ("get nobody", 5), ("multi", 1)]
)
def test_a_file_stops_at_its_first_refusal(server, tmp_path, wrong, exit_code):
    (tmp_path / "script").write_text(f"set first 1\n{wrong}\nclear\n")
    assert on(server, "--file", tmp_path / "script").exit_code == exit_code
    assert server.store.values[b"first"] == b"1"


def test_a_file_that_logs_in_by_itself_gets_no_guess_of_the_password(tmp_path):
    script = tmp_path / "script"
    with toy_server_thread(ToyServer(password="Meadow-42!")) as server:
        script.write_text("# seed\nauth vaylix Meadow-42!\nset a 1\n")
        result = on(server, "--file", script)
        assert (result.exit_code, result.output) == (0, "OK\nOK\n")
        assert Auth("vaylix", "vaylix") not in server.received
        assert on(server, "--password", "wrong", "--file", script).exit_code == 4
        script.write_text("set a 2\n")
        result = on(server, "--file", script)
        assert (result.exit_code, "the default one was tried" in result.stderr) == (4, True)


def test_a_script_that_cannot_be_read_is_named(tmp_path):
    result = run("--file", tmp_path / "none.txt")
    assert result.exit_code == 2
    assert "none.txt: No such file or directory" in result.stderr


# Transactions


@pytest.mark.parametrize(
    "wrong", ["sett eve 100", "del eve # old", "info", "set eve " + "x" * 9_000_000]
)
def test_a_refused_line_ends_its_transaction_and_is_named(server, wrong):
    script = f"multi\nset ada 0\n{wrong}\nset ada 1\nexec\nget ada\nset last 1\n"
    result = on(server, "--quiet", stdin=script.encode())
    assert "transaction not executed: line 3 was refused; nothing was changed\n" in result.stdout
    assert result.stdout.endswith("NOT_FOUND\nOK\n")


@pytest.mark.parametrize("begin", ["multi # transfer", "MULTI;", "mutli"])
def test_what_follows_a_mistyped_multi_does_not_run_on_its_own(server, begin):
    server.store.values.clear()
    script = f"{begin}\nset a 1\nexec\nmultiply\nset b 1\n"
    assert "not executed: line 1 was refused" in on(server, stdin=script.encode()).stdout
    assert list(server.store.values) == [b"b"]


def test_what_follows_a_refused_multi_does_not_run_on_its_own(server):
    server.store.values.clear()
    result = on(
        server, "--quiet", stdin=b"multi\nmulti\nset a 1\ndiscard\nset b 1\nmulti\nset c 1\nexec"
    )
    assert list(server.store.values) == [b"b", b"c"]
    assert result.stdout.endswith("OK\nOK\nOK\nQUEUED\nOK\n")


# Passwords and servers


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_password_comes_from_a_file_or_the_environment(tmp_path, monkeypatch, encoding):
    file = tmp_path / "password.txt"
    file.write_text("Meadow-42!\r\n", encoding=encoding)
    with toy_server_thread(ToyServer(user="ada", password="Meadow-42!")) as server:
        assert on(server, "--user", "ada", "--password-file", file, "ping").exit_code == 0
        monkeypatch.setenv("VAYLIX_USER", "ada")
        monkeypatch.setenv("VAYLIX_PASSWORD_FILE", str(file))
        assert on(server, "ping").exit_code == 0
        monkeypatch.setenv("VAYLIX_PASSWORD", "Meadow-42!")
        monkeypatch.delenv("VAYLIX_PASSWORD_FILE")
        assert on(server, "ping").exit_code == 0
        assert on(server, "--password", "wrong", "ping").exit_code == 4
        monkeypatch.setenv("VAYLIX_URL", f"vaylix://ada:Meadow-42!@127.0.0.1:{server.port}")
        monkeypatch.setenv("VAYLIX_PASSWORD", "of another server")
        assert run("ping").stdout == "PONG\n"


@pytest.mark.parametrize("content", [b"", b" Meadow-42!", b"Meadow-42\xa7"])
def test_a_password_file_that_is_ambiguous_is_refused(tmp_path, content):
    (tmp_path / "password.txt").write_bytes(content)
    result = run("--password-file", tmp_path / "password.txt", "ping")
    assert result.exit_code == 2
    assert "password.txt" in result.stderr
    assert "Meadow" not in result.stderr


def test_a_context_names_servers_and_forbids_writes(server, tmp_path):
    file = tmp_path / "config" / "vaylix" / "config.toml"
    file.parent.mkdir(parents=True)
    file.write_text(
        f'context = "prod"\n[contexts.prod]\nurls = ["vaylix://127.0.0.1:0", "{server.url}"]\n'
        "read_only = true\n"
    )
    assert run("get", "visits").stdout == "5\n"
    refused = run("--context", "prod", "incr", "visits")
    assert (refused.exit_code, "prod is read_only" in refused.stderr) == (4, True)
    assert on(server, "incr", "visits").stdout == "6\n", "a port is no context"
    assert "no context test" in run("--context", "test", "ping").stderr
    assert "exclude each other" in run("--context", "prod", "--url", server.url, "ping").stderr


def test_a_write_that_a_follower_refuses_goes_to_the_leader():
    with toy_server_thread() as leader, toy_server_thread() as follower:
        refusal = error_reply(ErrorCode.NOT_LEADER)
        text = f"{refusal.message}; the leader is n2 at 127.0.0.1:{leader.port}"
        follower.replies[Set] = ErrorReply(refusal.code, refusal.name, text)
        hosts = f"127.0.0.1:{follower.port},127.0.0.1:{leader.port}"
        result = run("--url", f"vaylix://{hosts}", "set", "k", "v")
        assert (result.exit_code, result.stdout) == (0, "OK\n")
        assert leader.store.values == {b"k": b"v"}
        refused = on(follower, "set", "k", "v")
        assert refused.exit_code == 1
        assert "the leader is n2" in refused.stderr


def test_with_one_address_a_write_waits_until_the_node_has_won_its_election():
    class Electing(dict):
        def get(self, kind):
            return refusals.pop() if kind is Set and refusals else None

    refusal = error_reply(ErrorCode.NOT_LEADER)
    text = f"{refusal.message}; there is no leader now"
    refusals = [ErrorReply(refusal.code, refusal.name, text)] * 2
    with toy_server_thread() as node:
        node.replies = Electing()
        result = on(node, "set", "k", "v")
        assert (result.exit_code, refusals, node.store.values) == (0, [], {b"k": b"v"})


@pytest.fixture
def cluster():
    """A follower that refuses nothing, its leader, and a URL that names the follower first."""
    with toy_server_thread() as leader, toy_server_thread() as follower:
        address = f"127.0.0.1:{leader.port}".encode()
        follower.replies[Health] = Entries(
            ((b"role", b"follower"), (b"leader_advertise_addr", address))
        )
        leader.replies[Health] = Entries(((b"role", b"leader"),))
        leader.replies[RestoreFrom] = CountReply(7)
        yield follower, leader, f"vaylix://127.0.0.1:{follower.port},127.0.0.1:{leader.port}"


def test_with_several_servers_commands_go_to_the_leader(cluster):
    follower, _, url = cluster
    assert run("--url", url, "restore", "from", "monday.json").stdout == "7\n"
    assert [type(command) for command in follower.received] == [Auth, Health]


def test_a_node_without_a_leader_still_answers(cluster):
    follower, leader, url = cluster
    follower.replies[Health] = Entries(((b"role", b"candidate"),))
    assert run("--url", url, "health").stdout == "role=candidate\n"
    assert leader.received == []


def test_a_script_about_one_node_stays_at_the_first(cluster):
    follower, leader, url = cluster
    follower.replies |= {MaintenanceOn: Ok(), MaintenanceOff: Ok()}
    assert run("--url", url, "-c", "maintenance on\nping\nmaintenance off").exit_code == 0
    assert leader.received == []


@pytest.mark.parametrize("line", ["maintenance on", "maintenance off"])
def test_maintenance_names_its_node_and_the_command_for_the_cluster(cluster, line):
    follower, _, url = cluster
    follower.replies |= {MaintenanceOn: Ok(), MaintenanceOff: Ok()}
    follower.replies[Health] = Entries(((b"role", b"follower"), (b"node_id", b"b")))
    result = run("--url", url, *line.split())
    assert result.stdout == "OK\n"
    assert f"only to the node b at 127.0.0.1:{follower.port};" in result.stderr
    assert f'"cluster maintenance {line.split()[1]}"' in result.stderr


def test_the_maintenance_of_a_standalone_server_needs_no_hint(server):
    server.replies = {Health: Entries(((b"role", b"standalone"),)), MaintenanceOff: Ok()}
    assert on(server, "maintenance", "off").stderr == ""


def test_a_session_follows_a_change_of_the_leader(cluster, monkeypatch):
    monkeypatch.setattr("vaylix_client.shell._connection._LEADER_CHECK_SECONDS", 0.0)
    follower, leader, url = cluster

    def lines():
        following, follower.replies[Health] = follower.replies[Health], leader.replies[Health]
        yield "set a 1"
        follower.replies[Health] = following
        yield "set b 2"

    settings = shell_settings(Flags(url=url), {}, read_contexts)
    run_shell(settings, GivenInput(lines()), Screen(io.StringIO()))
    assert (follower.store.values, leader.store.values) == ({b"a": b"1"}, {b"b": b"2"})


def test_the_local_socket_of_a_data_directory_needs_no_password(tmp_path, monkeypatch):
    monkeypatch.setenv("VAYLIX_USER", "ada")
    with toy_server_thread(ToyServer(socket_path=str(tmp_path / "server.sock"))) as server:
        assert run("--data-dir", tmp_path, "incr", "n").stdout == "1\n"
        assert not any(isinstance(command, Auth) for command in server.received)


def test_a_refused_login_on_the_local_socket_ends_a_pipe(tmp_path):
    with toy_server_thread(ToyServer(socket_path=str(tmp_path / "server.sock"))) as server:
        result = run("-q", "--url", server.url, "--password", "wrong", stdin=b"set k 1\n")
        assert (result.exit_code, result.stdout, "[SRV-008]" in result.stderr) == (4, "", True)
        assert not any(isinstance(command, Set) for command in server.received)


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize(
    "login",
    ["auth ann wrong", "AUTH ann", "auth\tann", '"auth"\tann wrong', "auth ann a\nauth vaylix b"],
)
def test_after_a_refused_auth_a_pipe_runs_nothing_as_the_earlier_user(tmp_path, login, is_local):
    lines = ["set a 1", login, "set b 1", "del --prefix a --yes", "multi", "set c 1", "exec"]
    lines += ["ping", "auth vaylix vaylix", "set d 1"]
    toy = ToyServer(socket_path=str(tmp_path / "server.sock") if is_local else None)
    with toy_server_thread(toy) as server:
        result = run("-q", "--url", server.url, stdin="\n".join(lines))
    assert (result.exit_code, result.stdout.count("[SRV-007]")) == (0, 3)
    assert result.stdout.endswith("PONG\nOK\nOK\n")
    assert server.store.values.keys() == {b"a", b"d"}


@pytest.mark.parametrize("at_prompt", [True, False])
def test_a_refused_login_on_the_local_socket_ends_the_session_at_a_reconnect(tmp_path, at_prompt):
    def lines():
        yield "multi"
        # A pipe connects again after a refused DISCARD.
        server.replies[Discard] = error_reply(ErrorCode.RATE_LIMITED)
        server.replies[Auth] = error_reply(ErrorCode.AUTH_FAILED)
        yield from ("gett", "discard", "set k 1")

    with toy_server_thread(ToyServer(socket_path=str(tmp_path / "server.sock"))) as server:
        settings = shell_settings(Flags(url=server.url, password="vaylix"), {}, read_contexts)
        given = GivenInput(lines())
        given.is_interactive = at_prompt
        assert run_shell(settings, given, Screen(io.StringIO())) == 4
        assert not any(isinstance(command, Set) for command in server.received)


# Terminals


class Terminal(io.StringIO):
    """An output that says that it is a terminal."""

    def isatty(self):
        return True


def test_a_terminal_gets_tables_and_no_control_characters():
    value, entries = Value(b"a\x1b[2J\nb"), Entries(((b"k", b"\x9b1"), (b"l", b"\xc2\x9b")))
    for out, shown in (
        (Terminal(), "a\\u001b[2J\nb\nkey | value\n"),
        (io.StringIO(), "a\x1b[2J\nb\nk=0x9b31, l=\\u009b\n"),
    ):
        Screen(out).show(value)
        Screen(out).show(entries)
        assert out.getvalue().startswith(shown)


@pytest.mark.parametrize("is_slow", [False, True], ids=["quick", "slower than the server waits"])
@pytest.mark.parametrize("user", [None, "ada"])
def test_a_person_at_a_terminal_is_asked_for_the_password(monkeypatch, user, is_slow):
    asked = []

    def answer(prompt):
        asked.append(prompt)
        if is_slow:
            server.on_its_loop(server.disconnect)
        return "Meadow-42!"

    monkeypatch.setattr("vaylix_client.shell._main.getpass", answer)
    monkeypatch.setattr("vaylix_client.shell._main.is_terminal", lambda: True)
    with toy_server_thread(ToyServer(user=user or "vaylix", password="Meadow-42!")) as server:
        assert on(server, *(["--user", user] if user else []), "ping").stdout == "PONG\n"
        # The default password is tried first where no user was named.
        assert len(server.received) == (2 if user else 3)
    assert asked == [f"Password of {user or 'vaylix'}: "]


def test_a_removal_says_what_quorum_remains(server):
    members = {"node_id": "a", "quorum_size": "2", "member.a.voter": "true"}
    members |= {"member.b.voter": "true", "member.c.voter": "false"}
    pairs = tuple((key.encode(), value.encode()) for key, value in members.items())
    server.replies = {ClusterRemove: Ok(), ShowCluster: Entries(pairs)}
    message = "2 of the 2 voters that remain must agree on each write"
    assert message in on(server, stdin=b"cluster remove d\n").stdout
    assert message not in on(server, stdin=b"cluster remove a\n").stdout


@pytest.mark.parametrize("role", [b"leader", b"follower", b"standalone"])
def test_the_maintenance_of_a_leader_gets_a_hint_beside_the_result(server, role):
    server.replies = {Health: Entries(((b"role", role),)), MaintenanceOn: Ok()}
    result = on(server, "maintenance", "on")
    assert result.stdout == "OK\n"
    assert ("promote follower" in result.stderr) == (role == b"leader")


def test_a_promotion_at_the_leader_says_where_to_send_it(server):
    refusal = error_reply(ErrorCode.PROMOTION_DENIED, detail="only followers may be promoted")
    server.replies = {PromoteFollower: refusal}
    assert "promoted; connect to the follower alone" in on(server, "promote", "follower").stderr
