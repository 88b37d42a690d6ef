"""An import names its guess, warns of doubtful and of ignored input, and refuses early."""

import gzip
import json
import os
import sys
import threading
from base64 import b64encode
from contextlib import suppress
from pathlib import Path

import pytest
from click.testing import CliRunner

from vaylix_client.shell import main
from vaylix_client.testing import toy_server_thread
from vaylix_protocol import Entries, Info

HEADER = '"header":{"cluster_id":1,"member_id":2,"revision":1,"raft_term":2}'
FILES = {
    "jsonl": '{"key":"a","value":"1","expires_at_ms":4000000000000}',
    "backup": '{"version":2,"created_at_ms":1,"source_revision":5,'
    '"entries":[{"key":"a","value_base64":"MQ==","expires_at_ms":null,"version":3}]}',
    "etcd": "{" + HEADER + ',"kvs":[{"key":"YQ==","mod_revision":2,"value":"MQ=="}],"count":1}',
    "consul": '[{"key":"a","flags":0,"value":"MQ==","namespace":""}]',
    "env": 'a="1"',
    "json": '{"a":1}',
}
# More than the first block of an import.
LONG = 70_000


@pytest.fixture(scope="module")
def toy():
    with toy_server_thread() as server:
        server.replies[Info] = Entries(())
        yield server


@pytest.fixture
def run(toy, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    toy.store.values = {}

    def run(content, *options):
        Path("file").write_bytes(content.encode() if isinstance(content, str) else content)
        words = ["--port", str(toy.port), "import", *options, "file"]
        return CliRunner().invoke(main, words, catch_exceptions=False)

    return run


@pytest.mark.parametrize(("name", "text"), FILES.items(), ids=FILES)
def test_a_guessed_format_is_named_on_standard_error(run, name, text):
    result = run(text, "--dry-run")
    assert result.stdout == "Dry run: nothing was written. Would import 1 key from file.\n"
    assert result.stderr.endswith(f" (guessed: --format {name}).\n")
    assert run(text, "--dry-run", "--format", name).stderr == ""


@pytest.mark.parametrize(
    "text",
    [
        '{"error":"invalid auth token","code":16,"message":"invalid auth token"}',
        '{"message":"Bad credentials","documentation_url":"x","status":"401"}',
        '{"errorCode":7}',
        '{"kind":"Status","apiVersion":"v1","status":"Failure","message":"no","code":401}',
        '{"title":"Not Found","status":404,"detail":"no such file"}',
        "error=invalid_token",
    ],
)
def test_an_error_reply_is_imported_with_a_warning(run, toy, text):
    result = run(text)
    assert (result.exit_code, bool(toy.store.values)) == (0, True)
    assert "warning: file looks like the error reply of a server" in result.stderr


@pytest.mark.parametrize(
    "text",
    [
        '{"message":"Welcome","color":"blue"}',
        '{"message":"Welcome","title":"Shop"}',
        json.dumps(dict.fromkeys(["error", *"abcdefghij"], "text")),
        "ERROR=log",
        "A = plain text\n",
    ],
)
def test_ordinary_settings_get_no_warning(run, text):
    assert "warning" not in run(text).stderr


def test_toml_without_tables_is_imported_with_a_warning_that_the_format_ends(run, toy):
    text = 'title = "shop"\nports = [80, 443]\n'
    assert "warning: file looks like TOML" in run(text).stderr
    assert toy.store.values == {b"title": b"shop", b"ports": b"[80, 443]"}
    assert run(text, "--format", "env").stderr == ""


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('{"title":"Shop","header":{"login":"Sign in"}}', "the value of 'header' is an object"),
        ('{"header":{"login":"Sign in"}}', "the value of 'header' is an object"),
        ('{"header":{},"title":"Shop"}', "the value of 'header' is an object"),
        ('{"header":{"revision":1},"title":"Shop"}', "the value of 'header' is an object"),
        ('{"errors":["permission denied"]}', "looks like the error reply"),
        ("[server]\nport = 80\n", "looks like TOML"),
        ('title = "shop"\n[server]\nport = 80\n', "looks like TOML"),
    ],
)
def test_a_file_that_only_resembles_a_format_is_refused(run, toy, text, cause):
    result = run(text)
    assert (result.exit_code, toy.store.values) == (2, {})
    assert cause in result.stderr


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("{" + HEADER + ',"responses":[1]}', "not imported: 'responses'"),
        ("{" + HEADER + ',"kvs":[{"key":"YQ==","val":"MQ=="}]}', "not imported: 'val'"),
        ('{"version":1,"entries":[],"title":"Shop"}', "not imported: 'title'"),
        ('{"version":1,"entries":[{"key":"a","value":"","ttl":5}]}', "not imported: 'ttl'"),
        (
            '{"version":2,"entries":[{"key":"a","value_base64":"","typed_value_base64":"MQ=="}]}',
            "not imported: 'typed_value_base64'",
        ),
        ('[{"key":"a","flags":0,"value":"","namespace":"eu"}]', "not imported: 'namespace'"),
        ('{"a":1,"b":2,"a":3}', "last value of each is imported: 'a';"),
        ('{"key":"a","value":"1","key":"b"}', "last value of each is imported: 'key';"),
        ('{"version":1,"entries":[{"key":"a","value":""}],"entries":[]}', "imported: 'entries';"),
        ('{"header":{}}', "warning: file has no keys"),
        ('{"header":{"clusterId":"1","raftTerm":"2"}}', "warning: file has no keys"),
        ('{"header":{"cluster-id":1,"raft-term":2}}', "warning: file has no keys"),
        ('{"header":{"revision":1,"region":"eu"}}', "warning: file has no keys"),
        ("[]", "warning: file has no keys"),
        ("Unauthorized", "has no line NAME=value"),
        ("# a=1", "has no line NAME=value"),
    ],
)
def test_input_that_is_not_stored_gets_a_warning(run, text, warning):
    result = run(text)
    assert result.exit_code == 0
    assert warning in result.stderr


def test_a_dump_that_may_be_old_gets_a_warning(run):
    result = run('{"version":2,"warning":"may be old","entries":[{"key":"a","value":""}]}')
    assert "warning: may be old; prefer a dump" in result.stderr
    assert "note: the backup says: may be old" in result.stdout


def test_a_warning_names_only_the_first_few_fields(run):
    fields = "".join(f',"f{number}":1' for number in range(50))
    assert "'f4' and others;" in run('{"version":1,"entries":[]' + fields + "}").stderr


UNKNOWN = {
    "zeros": (b"\0", b"\0", "NUL characters"),
    "csv": (b"id,name\n", b"1,shop\n", "line 1: expected NAME=value"),
    "one word": (b"", b"a", "line 1: expected NAME=value"),
    "latin-1": (b"", b"a=\xe9\n", "not valid UTF-8"),
    "log": (b"", b"[info] started\n", "line 1: JSON is malformed"),
    "other lines": (b"", b'{"id":1}\n', "line 1: Object contains unknown field `id`"),
    "other list": (b"[", b'{"id":1},', "entry 1: Object missing field"),
    "texts": (b"[", b'{"key":"a","value":"some text"},', "make JSON lines of text"),
    "later entry": (b'[{"key":"a","flags":0,"value":""},', b'{"key":"a"},', "entry 2: "),
    "other entries": (b'{"entries":[', b'{"key":"a"},', "needs either `value`"),
    "other kvs": (b'{"kvs":[', b'{"id":1},', "entry 1: Object missing required field `key`"),
}


@pytest.mark.parametrize(("start", "unit", "cause"), UNKNOWN.values(), ids=UNKNOWN)
def test_a_gzip_of_no_known_format_is_refused_before_its_end_is_unpacked(run, start, unit, cause):
    without_end = gzip.compress(start + unit * (4 * LONG // len(unit)), 1)[:-8]
    result = run(without_end)
    assert result.exit_code == 2
    assert cause in result.stderr


def test_a_nested_object_is_refused_early_if_its_format_is_named(run):
    without_end = gzip.compress(b'{"page":1,"rows":[' + b"1," * 2 * LONG, 1)[:-8]
    result = run(without_end, "--format", "json")
    assert result.exit_code == 2
    assert "the value of 'rows' is an object, a list" in result.stderr


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ('a="' + "x y\n" * LONG + '"', "x y\n" * LONG),
        ("b=1\na=`" + "x y\n" * LONG + "`", "x y\n" * LONG),
        ("# x y " * LONG + "\na=1", "1"),
        ("a=x" + "é" * LONG, "x" + "é" * LONG),
        (json.dumps({"a": "😀" * LONG}), "😀" * LONG),
        (f'[{{"key":"a","flags":0,"value":"{b64encode(b"x" * LONG).decode()}"}}]', "x" * LONG),
        ('{"by":{},"entries":[{"key":"a","value":"' + "x" * LONG + '"}],"version":1}', "x" * LONG),
    ],
    ids=["quotes", "backticks", "comments", "character", "escapes", "list", "dump"],
)
def test_the_end_of_the_first_block_may_lie_anywhere(run, toy, text, value):
    assert run(gzip.compress(text.encode(), 1)).exit_code == 0
    assert toy.store.values[b"a"] == value.encode()


@pytest.mark.parametrize(
    "text",
    [
        '{"version":1,"by":["' + "x" * LONG + '"],"entries":[{"key":"a","value":"1"}]}',
        "[" + '{"key":"a","value":"MQ=="},' * 3000 + '{"key":"a","flags":0,"value":"MQ=="}]',
        ("N" * 99 + "\n") * 700 + "a=1",
        '{"by":["' + "x" * LONG + '"],"version":1,"entries":[{"key":"a","value":"1"}]}',
    ],
    ids=["entries", "flags", "names", "foreign fields"],
)
def test_the_field_that_proves_a_format_may_follow_the_first_block(run, toy, text):
    assert run(text).exit_code == 0
    assert toy.store.values == {b"a": b"1"}


def through_a_pipe(toy, monkeypatch, data):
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
        main.main(["--port", str(toy.port), "import", "-"])
    thread.join()
    return end.value.code, taken.is_set()


def test_a_pipe_is_refused_at_its_first_bad_line(toy, monkeypatch):
    data = b'{"key":"a","value":"1"}\n' + b"not JSON\n" * 500_000
    assert through_a_pipe(toy, monkeypatch, data) == (2, False)


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_json_lines_of_several_blocks_arrive_through_a_pipe(toy, monkeypatch, pack):
    toy.store.values, value = {}, os.urandom(LONG).hex()
    data = "".join(f'{{"key":"{key}","value":"{value}"}}\n' for key in "ab").encode()
    assert through_a_pipe(toy, monkeypatch, pack(data)) == (0, True)
    assert toy.store.values == dict.fromkeys([b"a", b"b"], value.encode())
