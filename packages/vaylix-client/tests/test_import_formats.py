"""An import takes its format from `--format` or the name, and stores only what a file says."""

import gzip
import os
import re
import shlex
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest
from click.testing import CliRunner
from dotenv import dotenv_values

from vaylix_client.shell import main
from vaylix_client.testing import toy_server_thread
from vaylix_protocol import Entries, Info

HEADER = '"header":{"cluster_id":1,"member_id":2,"revision":1,"raft_term":2}'
# By their format. Each has the key `a` with this value.
VALUE = "é\n2".encode()
FILES = {
    "jsonl": '{"key":"a","value":"é\\n2"}\n\n',
    "backup": '{"version":2,"created_at_ms":1,"source_revision":5,\n'
    '"entries":[{"key":"a","value_base64":"w6kKMg==","expires_at_ms":null,"version":3}]}',
    "etcd": "{" + HEADER + ',"kvs":[{"key":"YQ==","mod_revision":2,"value":"w6kKMg=="}],"count":1}',
    "consul": '[\n{"key":"a","flags":0,"value":"w6kKMg==","namespace":""}]',
    "env": '# note\nexport a="é\n2" # note\n',
    "json": '{\n"a":"é\\n2"}',
}
NO_KEYS = {
    "an error reply": '{"error":"invalid auth token","code":16}\n',
    "a rate limiter": '{"message":"Too many requests","retry_after":30}\n',
    "a word": "Unauthorized\n",
    "nothing": "",
    "blank lines": "\ufeff\r\n\n",
}


@pytest.fixture(scope="module")
def toy():
    with toy_server_thread() as server:
        server.replies[Info] = Entries(())
        yield server


@pytest.fixture
def run(toy, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    toy.store.values = {}

    def run(name, content, *options, flags=()):
        Path(name).write_bytes(content.encode() if isinstance(content, str) else content)
        return invoke("--port", str(toy.port), *flags, "import", *options, name)

    return run


def invoke(*words):
    return CliRunner().invoke(main, words, catch_exceptions=False)


def through_a_pipe(toy, monkeypatch, data, *options):
    """Import from the standard input. Return the exit code, and whether all data were taken."""
    reader, writer = os.pipe()
    taken = threading.Event()

    def write():
        with suppress(BrokenPipeError), os.fdopen(writer, "wb") as pipe:
            pipe.write(data)
            taken.set()

    thread = threading.Thread(target=write)
    thread.start()
    with os.fdopen(reader) as pipe, pytest.raises(SystemExit) as end:  # noqa: PT012
        monkeypatch.setattr(sys, "stdin", pipe)
        main.main(["--port", str(toy.port), "import", "-", *options])
    thread.join()
    return end.value.code, taken.is_set()


@pytest.mark.parametrize(
    ("name", "form"),
    [
        *[(name, "jsonl") for name in ("a.jsonl", "a.ndjson")],
        *[("A.JSON", form) for form in ("backup", "etcd", "consul")],
        *[(name, "env") for name in (".env", ".env.local", "prod.env")],
    ],
)
@pytest.mark.parametrize(("suffix", "pack"), [("", bytes), (".gz", gzip.compress)])
def test_the_name_of_a_file_gives_its_format(run, toy, name, form, suffix, pack):
    result = run(name + suffix, pack(FILES[form].encode()))
    assert (result.exit_code, result.stderr, toy.store.values) == (0, "", {b"a": VALUE})


@pytest.mark.parametrize("form", FILES)
def test_any_other_file_needs_an_option_that_its_error_lists(run, toy, form):
    result = run("my keys", FILES[form])
    assert (result.exit_code, toy.store.values) == (2, {})
    assert f"--format {form} " in result.stderr
    assert run("my keys", FILES[form], "--format", form).exit_code == 0
    assert toy.store.values == {b"a": VALUE}


@pytest.mark.parametrize(
    ("text", "values"),
    [
        (FILES["json"], {b"a": VALUE}),
        (FILES["jsonl"], {b"a": VALUE}),
        ('{"a[0]": 1}', {b"a[0]": b"1"}),
        ('{"version": 1}', {b"version": b"1"}),
    ],
)
def test_a_json_file_that_is_no_export_gets_the_one_line_that_reads_it(run, toy, text, values):
    result = run("my keys.json", text)
    assert (result.exit_code, toy.store.values) == (2, {})
    (line,) = re.findall("run: vaylix-client (.*)\n", result.stderr)
    assert (invoke(*shlex.split(line)).exit_code, toy.store.values) == (0, values)


@pytest.mark.parametrize("name", ["appendonly.aof", "snap.db"])
def test_a_file_of_another_server_gets_its_remedy_and_no_line(run, name):
    errors = run(name, b"\0\xff").stderr
    assert ("start a server on it" in errors, "run:" in errors) == (True, False)


def test_a_json_line_with_a_wrong_type_is_offered_no_other_format(run):
    result = run("a.jsonl", '{"key":"n1","value":1}')
    assert (result.exit_code, "--format" in result.stderr) == (2, False)


@pytest.mark.skipif(sys.platform == "win32", reason="needs /dev/fd")
def test_no_line_names_a_pipe_that_is_gone_when_it_is_pasted(toy):
    toy.store.values = {b"a": b"other"}
    reader, writer = os.pipe()
    with os.fdopen(reader):
        with os.fdopen(writer, "wb") as pipe:
            pipe.write(GOOD)
        result = invoke("--port", str(toy.port), "import", "--format=jsonl", f"/dev/fd/{reader}")
    assert "repeat the command with --on-conflict skip" in result.stderr


def test_an_object_without_fields_is_refused_like_other_empty_input(run):
    result = run("a", "{}", "--format=json")
    assert (result.exit_code, "has no keys" in result.stderr) == (2, True)


def test_a_list_without_flags_may_hold_text_and_so_needs_its_format(run, toy):
    text = '[{"key": "a", "value": "Ymx1ZQ=="}]'
    assert run("a.json", text).stderr.endswith("import a.json --format consul\n")
    assert run("a.json", text, "--format=consul").exit_code == 0
    assert toy.store.values == {b"a": b"blue"}


def test_the_line_keeps_a_name_behind_two_dashes(run):
    assert " import --format json -- -a.json\n" in run("-a.json", FILES["json"], "--").stderr


@pytest.mark.parametrize(
    "flags",
    [
        ["--password", "hunter2"],
        ["--password=hunter2"],
        ["--url", "vaylix://a:hunter2 x@{address}"],
    ],
)
def test_the_line_is_not_shown_if_it_has_a_password(run, toy, flags):
    flags = ["--disable-auth", *(each.format(address=f"127.0.0.1:{toy.port}") for each in flags)]
    result = run("a.json", FILES["json"], flags=flags)
    assert ", repeat the command with --format json\n" in result.stderr
    assert "hunter2" not in result.output


@pytest.mark.parametrize("form", FILES)
def test_the_standard_input_is_json_lines_unless_a_format_is_named(toy, monkeypatch, capsys, form):
    toy.store.values, data = {}, FILES[form].encode()
    assert through_a_pipe(toy, monkeypatch, data)[0] == (0 if form == "jsonl" else 2)
    assert (f"--format {form} " in capsys.readouterr().err) == (form != "jsonl")
    assert through_a_pipe(toy, monkeypatch, data, "--format", form)[0] == 0
    assert toy.store.values == {b"a": VALUE}


@pytest.mark.parametrize("text", NO_KEYS.values(), ids=NO_KEYS)
def test_the_output_of_a_failed_command_fails_the_import(run, toy, monkeypatch, text):
    for name in ("a.jsonl", "a.json", ".env"):
        assert run(name, text).exit_code == 2
    for options in ([], ["--format=etcd"], ["--format=consul"], ["--format=backup"]):
        assert through_a_pipe(toy, monkeypatch, text.encode(), *options)[0] == 2
    assert toy.store.values == {}


@pytest.mark.parametrize("text", ["{" + HEADER + "}", "[]", '{"version":2,"entries":[]}'])
def test_a_complete_export_without_keys_passes(run, text):
    assert run("a.json", text).stdout == "Imported 0 keys from a.json.\n"


@pytest.mark.parametrize("form", FILES)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_file_as_windows_saves_it_gives_the_same_keys(run, toy, monkeypatch, form, encoding):
    data = f"\ufeff\n{FILES[form]}".replace("\n", "\r\n").encode(encoding)
    assert run("file", data, "--format", form).exit_code == 0
    assert toy.store.values.pop(b"a") == VALUE
    assert through_a_pipe(toy, monkeypatch, data, "--format", form)[0] == 0
    assert toy.store.values == {b"a": VALUE}


@pytest.mark.parametrize(
    ("name", "line"), [(".env", "X=1"), ("a.jsonl", '{"key":"X","value":"1"}')]
)
def test_the_byte_order_marks_of_joined_files_are_no_part_of_a_key(run, toy, name, line):
    assert run(name, "".join(f"\ufeff{line.replace('X', key)}\r\n" for key in "AB")).exit_code == 0
    assert toy.store.values == {b"A": b"1", b"B": b"1"}


GOOD = b'{"key": "a", "value": "1"}\n\n'
BAD_FILES = {
    "cut.jsonl": (GOOD + b'{"key": "b", "val', "line 3: the line is incomplete"),
    "number.jsonl": (GOOD + b'{"key": "b", "value": 1}', "line 3: Expected `str"),
    "unknown.jsonl": (GOOD + b'{"key": "b", "value": "", "ttl": 5}', "unknown field `ttl`"),
    "no value.jsonl": (GOOD + b'{"key": "b"}', "line 3: key 'b': an entry needs either"),
    "two.jsonl": (GOOD + b'{"key": "b", "value": "", "value_base64": ""}', "needs either"),
    "base64.jsonl": (GOOD + b'{"key": "b", "value_base64": "?"}', "line 3: Invalid base64"),
    "seconds.jsonl": (GOOD + b'{"key":"b","value":"","expires_at_ms":1900000000}', "in seconds"),
    "latin-1.jsonl": (GOOD + b'{"key": "\xe9"}', "line 3: the text is not valid UTF-8"),
    "surrogate.jsonl": (GOOD + b'{"key": "b\\udc80", "value": ""}', "line 3: JSON is malformed"),
    "no mark.jsonl": (GOOD.decode().encode("utf-16-le"), "NUL characters"),
    "cut UTF-16.jsonl": (GOOD.decode().encode("utf-16")[:-1], "incomplete UTF-16"),
    "indented.jsonl": (b'{\n"key": "a",\n"value": "1"\n}\n' * 2, "jq -c"),
    "packed.jsonl": (gzip.compress(GOOD, mtime=0), "unpack it if it is compressed"),
    "plain.jsonl.gz": (GOOD, "rename a plain one"),
    "lifetime.jsonl": (GOOD + b'{"key":"b","value":"","expires_at_ms":3600}', "a lifetime"),
    "cut.jsonl.gz": (gzip.compress(GOOD)[:-1], "damaged or incomplete"),
    "quote.env": (b'A=1\n\nB="secret\n', "line 3: expected NAME=value"),
    "name.env": (b"A=1\n\n\nsecret+/\n", "line 4: expected NAME=value"),
    "JSON.env": (b'# note\n{"key":"a","value_base64":"QQ=="}\n', "line 2: expected NAME=value"),
    "table.env": (b"[server]\nport = 80\n", "line 1: expected NAME=value"),
    "latin-1.env": (b"A=1\nB=\xe9", "line 2: the text is not valid UTF-8"),
    "variable.env": (b"A=1\n\nB=secret${A}", "line 3: the import does not expand ${NAME}"),
    "quoted.env": (b"'A=' = \"'${A}\"", "line 1: the import does not expand ${NAME}"),
    "backticks.env": (b"A=`secret`", "line 1: the value begins with a backtick"),
    "blanks.env": (b"A=1\nB=x" + b" \t" * 200 + b"x", "line 2: more than 256 blanks"),
    "long.env": (b'A="' + b"x" * 2**20 + b'"', "at most 1048576 characters"),
    "settings.toml": (b"ports = [80, 443]\n", "the name tells no format"),
    "empty.json": (b"\n", "it is empty; check the command"),
    "syntax.json": (b"{" + HEADER.encode() + b',\n"kvs": [}', "line 2: JSON is malformed"),
    "deep.json": (b'{"created_at_ms":' + b"[" * 100_000, "expected a dump of Vaylix"),
    "header.json": (b'{"header":{"login":"Sign in"}}', "missing required field `revision`"),
    "txn.json": (b"{" + HEADER.encode() + b',"responses":[1]}', "unknown field `responses`"),
    "ttl.json": (b'{"version":1,"entries":[{"key":"a","value":"","ttl":5}]}', "field `ttl`"),
    "newer.json": (b'{"version":3,"entries":[]}', "has version 3"),
    "flags.json": (b'[{"key":"a","value":"","flags":-1}]', "$[0].flags"),
}


@pytest.mark.parametrize("name", BAD_FILES)
def test_a_bad_file_is_refused_with_its_cause_and_writes_nothing(run, toy, name):
    data, cause = BAD_FILES[name]
    result = run(name, data)
    assert (result.exit_code, toy.store.values) == (2, {})
    assert cause in result.stderr
    assert "secret" not in result.stderr


def test_a_named_format_admits_no_other(run):
    assert "expected a dump of Vaylix" in run("a.json", FILES["etcd"], "--format=backup").stderr


def test_a_plain_object_gives_its_values_as_written_unless_one_is_nested(run, toy):
    assert "'b' is an object" in run("a", '{"a": 1, "b": {}}', "--format=json").stderr
    assert (
        run("a", '{"version": 1.10 , "key": "3", "entries": true}', "--format=json").exit_code == 0
    )
    assert toy.store.values == {b"version": b"1.10", b"key": b"3", b"entries": b"true"}


def test_single_quotes_keep_a_variable_and_backticks_as_text(run, toy):
    assert "a name without =: 1" in run(".env", "A='${B}'\nexport B = '`c`'\nC=$D`\nBARE").stdout
    assert toy.store.values == {b"A": b"${B}", b"B": b"`c`", b"C": b"$D`"}


def test_quotes_and_escapes_of_an_env_file_are_those_of_python_dotenv(run, toy):
    inner = ("", r"\n\t\x\\", r"\"\'", "é # b", "a\\\nB=c")
    values = [quote + text + quote for text in inner for quote in ("", '"', "'")]
    text = "".join(f" 'K={n}' = {text} #'\n" for n, text in enumerate(values))
    assert run(".env", text).exit_code == 0
    assert toy.store.values == {k.encode(): v.encode() for k, v in dotenv_values(".env").items()}


def test_a_dump_that_may_be_old_says_so(run):
    result = run("a.json", '{"version":2,"warning":"may be old","entries":[]}')
    assert "note: the backup says: may be old" in result.stdout


def test_a_line_has_a_bound(run, monkeypatch):
    monkeypatch.setattr("vaylix_client._transfer.files._LINE_CHARACTERS_MAX", 20)
    assert "line 1: the line is longer" in run("a.jsonl", GOOD).stderr


def test_the_line_for_the_standard_input_asks_for_the_same_input(toy, monkeypatch, capsys):
    toy.store.values = {b"a": b"other"}
    assert through_a_pipe(toy, monkeypatch, GOOD)[0] == 1
    assert "pipe the same input into: vaylix-client --port" in capsys.readouterr().err


def test_a_pipe_is_refused_at_its_first_bad_line(toy, monkeypatch):
    assert through_a_pipe(toy, monkeypatch, GOOD + b"not JSON\n" * 500_000) == (2, False)


def test_json_lines_longer_than_a_buffer_arrive_through_a_pipe(toy, monkeypatch):
    toy.store.values, value = {}, os.urandom(70_000).hex()
    data = "".join(f'{{"key":"{key}","value":"{value}"}}\n' for key in "ab").encode()
    assert through_a_pipe(toy, monkeypatch, data) == (0, True)
    assert toy.store.values == dict.fromkeys([b"a", b"b"], value.encode())
