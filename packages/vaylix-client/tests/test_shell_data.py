"""What the command reads and writes for programs: JSON lines, raw values, line ends, hints."""

import io
import json

import pytest
from click.testing import CliRunner

from vaylix_client.shell import main
from vaylix_client.shell._input import LINE_BYTES_MAX
from vaylix_client.testing import Fault, ToyServer, toy_server_thread
from vaylix_protocol import Incr, Scan, ScanPage

BINARY = bytes(range(256)) + b"\r\n"


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with toy_server_thread() as toy:
        yield toy


def on(server, *arguments, stdin=b""):
    words = [f"--port={server.port}", *map(str, arguments)]
    return CliRunner().invoke(main, words, input=stdin, catch_exceptions=False)


def objects(result):
    return [json.loads(line) for line in result.stdout.splitlines()]


def test_jsonl_has_one_line_for_each_reply_and_loses_nothing(server):
    server.store.values = {b"bin": b"\xff\x00", b"text": "0xff\n\u2028".encode()}
    binary, text = {"base64": "/wA="}, "0xff\n\u2028"
    entries = [{"key": "bin", "value": binary}, {"key": "text", "value": text}]
    results = [{"type": "integer", "value": 1}]
    session = {
        "get bin": {"type": "value", "value": binary},
        "get no": {"type": "not_found"},
        "mget text no": {"type": "strings", "values": [text, None]},
        "scan 0": {"type": "scan", "cursor": "0", "keys": ["bin", "text"]},
        "list": {"type": "entries", "entries": entries},
        "exists no": {"type": "bool", "value": False},
        "dbsize": {"type": "count", "value": 2},
        "multi": {"type": "ok"},
        "incr n": {"type": "queued"},
        "exec": {"type": "exec_results", "results": results},
    }
    result = on(server, "--output=jsonl", stdin="\n".join(session).encode())
    assert objects(result) == list(session.values())


def test_jsonl_has_one_line_for_each_failure(server):
    server.faults[Incr] = Fault.SWALLOW
    script = b"exec\n\xff\nhelp set\nmulti\ngett\nget a\nexec\nincr n\n"
    lines = objects(on(server, "--output=jsonl", stdin=script))
    codes = ["SRV-015", "CLI-004", None, None, "CMD-002", "", "", "TRN-007"]
    assert [line.get("code") for line in lines] == codes
    assert lines[-1]["message"].endswith("(outcome unknown)")


@pytest.mark.parametrize(
    ("words", "kind", "exit_code"),
    [
        (["get", "a"], "not_found", 5),
        (["exec"], "error", 1),
        (["--password=x", "ping"], "error", 4),
    ],
)
def test_jsonl_keeps_the_exit_codes_of_a_single_command(server, words, kind, exit_code):
    result = on(server, "--output=jsonl", *words)
    assert ([line["type"] for line in objects(result)], result.exit_code) == ([kind], exit_code)


@pytest.mark.parametrize("value", [BINARY, b"", b"text\n"], ids=["binary", "empty", "text"])
def test_a_value_goes_in_and_out_byte_for_byte(server, tmp_path, value):
    (tmp_path / "value").write_bytes(value)
    assert on(server, "--value-file", tmp_path / "value", "set", "a", "nx").stdout == "true\n"
    assert on(server, "--value-file=-", "setnx", "b", stdin=value).stdout == "true\n"
    assert server.store.values == {b"a": value, b"b": value}
    assert on(server, "--output=raw", stdin=b"get a\nget none\n").stdout_bytes == value


@pytest.mark.parametrize(
    ("words", "size", "message"),
    [
        (["-", "get", "a"], 1, "goes with one command"),
        (["-", "set", "a", "other"], 1, "other"),
        (["missing", "set", "a"], 1, "No such file"),
        (["-", "set", "a"], LINE_BYTES_MAX + 1, "split the value"),
    ],
)
def test_a_value_that_cannot_be_used_writes_nothing(server, words, size, message):
    result = on(server, "--value-file", *words, stdin=bytes(size))
    assert (result.exit_code, server.store.values) == (2, {})
    assert message in result.stderr


@pytest.mark.parametrize(
    "line",
    [
        "set a new\r nx ex 60\n",
        "# note\rdel a\n",
        '# a 5" disk\rdel a "\n',
        "del a\rdel b\r",
        'set a "1\r2"\r nx\r\n',
        "\rdel a\r",
    ],
)
def test_nothing_runs_of_a_line_with_a_cr_outside_of_quotes(server, line):
    server.store.values = {b"a": b"old"}
    for result in (on(server, "--fail", stdin=line.encode()), on(server, "-c", line)):
        assert (result.exit_code, server.store.values) == (2, {b"a": b"old"})
        assert "save the script with LF or CRLF" in result.output


def test_a_script_with_cr_line_ends_that_is_longer_than_a_line_does_not_run(server, monkeypatch):
    monkeypatch.setattr("vaylix_client.shell._input.LINE_BYTES_MAX", 20)
    assert "longer than 20 bytes" in on(server, "-q", stdin=b"incr n\r" * 9).stdout
    assert b"n" not in server.store.values


def test_a_script_that_is_cut_within_a_character_of_utf16_fails(server):
    result = on(server, "-q", stdin="set a 12".encode("utf-16")[:-1])
    assert (result.exit_code, b"a" in server.store.values) == (1, False)
    assert "incomplete UTF-16" in result.stderr


def test_a_damaged_utf16_script_names_the_first_line_that_has_not_run(server):
    # Longer than the buffer of a file, so that some lines run before the damage is read.
    script = f"incr n{' ' * io.DEFAULT_BUFFER_SIZE}\n".encode("utf-16-le") * 3
    result = on(server, "-q", stdin=b"\xff\xfe" + script + b"\x00\xd8" + script)
    assert f"before line {int(server.store.values[b'n']) + 1};" in result.stderr


@pytest.mark.parametrize("script", [b'set a "1\rget a"', b"ping\r\nset a '1\rget a'\r\n"])
def test_a_cr_in_quotes_is_part_of_the_value(server, script):
    on(server, stdin=script)
    assert server.store.values == {b"a": b"1\rget a"}


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("GTE a", '"get"'),
        ("kyes *", '"keys"'),
        ("help pttl", '"read <key>"'),
        ("help exprie", '"expire"'),
        ("show user", '"show users"'),
        ("hset a b c", "Redis port"),
        ("HGETALL a", '"read <key>"'),
        ("lpush a b", "byte strings or hashes"),
    ],
)
def test_an_unknown_word_gets_a_suggestion_beside_the_standard_output(server, line, advice):
    piped = on(server, stdin=line.encode())
    assert advice in piped.stderr
    assert "hint" not in piped.stdout
    assert advice in on(server, "-c", line).stderr


def test_keys_shows_the_keys_of_all_pages_one_on_a_line(server):
    keys = [f"app:{number:04}" for number in range(5000)]
    server.store.values = dict.fromkeys([b"other", *map(str.encode, keys)], b"")
    assert on(server, "KEYS", "app:*").stdout.splitlines() == keys
    pages = objects(on(server, "--output=jsonl", "keys", "a*:*"))
    assert [len(page["keys"]) for page in pages] == [4096, 904]
    nothing = on(server, "keys", "none")
    assert (nothing.stdout, nothing.exit_code) == ("", 0)


@pytest.mark.parametrize(
    ("key", "line"), [("a\nb", r'"a\nb"'), (r'"a\nb"', r'"\"a\\nb\""'), ("é\\", "é\\")]
)
def test_keys_quotes_only_the_keys_of_a_page_that_need_it(server, key, line):
    server.replies[Scan] = ScanPage(0, (b"first", key.encode(), b"last"))
    assert on(server, "keys", "*").stdout == f"first\n{line}\nlast\n"


def test_keys_gives_a_transaction_up_instead_of_showing_one_page(server):
    result = on(server, "-q", stdin=b"multi\nset a 1\nkeys *\nexec\n")
    assert "keys cannot be part of a transaction" in result.stdout
    assert server.store.values == {}


def test_the_first_extension_of_a_connection_may_stand_in_a_transaction(server):
    on(server, "-q", stdin=b"multi\nadd n 5\nexec\n")
    assert server.store.values == {b"n": b"5"}


def test_commands_of_redis_run_and_have_help(server):
    script = b"setex k 60 v\nttl k\nincrby n 5\ndecrby n 2\nget n\n"
    assert on(server, "-q", stdin=script).stdout.splitlines()[1::3] == ["60", "3"]
    assert "Example: keys app:*" in on(server, "help", "keys").stdout
    assert "set <key> <value> ex <seconds>" in on(server, "help", "setex").stdout
    assert "incrby <key> <delta>" in on(server, "help", "redis").stdout


def test_a_known_command_with_wrong_operands_gets_no_suggestion(server):
    assert on(server, stdin=b"get\nget a b\nshow users x\n").stderr == ""


@pytest.mark.usefixtures("server")
def test_the_command_says_that_it_tried_the_default_password():
    with toy_server_thread(ToyServer(password="Meadow-42!")) as server:
        assert "the default one was tried" in on(server, "ping").stderr
        piped = on(server, stdin=b"ping\n")
        assert "the default one was tried" in piped.stderr
        given = on(server, "--password=vaylix", stdin=b"ping\n")
        assert (given.stdout, given.stderr) == (piped.stdout, "")


def test_a_script_is_not_asked_before_it_deletes_all_keys(server):
    for words, stdin in ((["clear"], b""), (["-c", "flushdb"], b""), (["-q"], b"clear\n")):
        server.store.values = {b"a": b"1"}
        assert (on(server, *words, stdin=stdin).stdout, server.store.values) == ("OK\n", {})
