"""The shell's commands on many keys and on locks, against a real server."""

import asyncio
import io
import json
import os
import pty
import re
import signal
import subprocess
import sys
from operator import itemgetter
from pathlib import Path
from zlib import crc32

import pytest

from vaylix_client import Call, aio
from vaylix_client.blocking import connect
from vaylix_client.shell import main
from vaylix_client.tools import PrefixDeletion, Usage, run
from vaylix_protocol import ScanSizes
from vaylix_protocol.hashes import KIND, encode_hash
from vaylix_server import Settings, compose
from vaylix_server.testing import MemoryEngine, ServerProcess

pytestmark = pytest.mark.medium
HASH = encode_hash({b"a": b"1", b"b": b"\xff"})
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
        (["del", "--prefix", "--yes"], 2, "--prefix needs a value"),
        (["-c", "del --prefix --yes"], 2, "--prefix needs a value"),
        (["del", "--prefix=--yes", "--yes"], 0, ""),
        (["del", "--prefix", "--old/", "--yes"], 0, ""),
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


@pytest.mark.parametrize(
    "line",
    [
        "import --prefix $UNSET --dry-run keys.jsonl",
        "import --prefix $UNSET --on-conflict=skip keys.jsonl",
        "export --prefix $UNSET --disable-compression",
        "lock job --value $UNSET --wait=0 -- true",
        "--host $UNSET --fenced set a 1",
    ],
)
def test_an_option_without_its_value_is_a_usage_error(client, shell, tmp_path, monkeypatch, line):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "keys.jsonl").write_text('{"key":"a","value":"1"}\n')
    code, out, errors = shell(*line.replace("$UNSET", "").split())
    assert (code, out, client.dbsize()) == (2, "", 0)
    assert "needs a value" in errors


@pytest.mark.parametrize("name", ["keys.jsonl", "keys.JSON", "keys.ndjson", "keys.jsonl.gz"])
def test_an_export_fails_if_its_file_name_was_taken_as_the_prefix(shell, name):
    code, out, errors = shell("export", "--prefix", name)
    assert (code, out, "no file was written" in errors) == (2, "", True)


@pytest.mark.parametrize("line", ["read --prefix", "-- read --prefix", "read -- --prefix"])
def test_a_key_with_the_name_of_an_option_can_be_read(client, shell, line):
    client.set("--prefix", "stored")
    assert "stored" in shell(*line.split())[1]


def test_a_transaction_that_was_given_up_deletes_no_prefix(client, shell, monkeypatch):
    client.mset({"a/1": "", "b/1": ""})
    script = b"multi\nmistake\ndel --prefix a/ --yes\nexec\ndel --prefix b/ --yes\n"
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(script)))
    shell()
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


def usage_of(shell, *words, **options):
    code, out, _ = shell("--output", "json", "usage", *words, **options)
    assert code == 0
    return json.loads(out)


def test_usage_sums_up_keys_bytes_and_expiries_as_a_tree(client, shell):
    fill(client, "app/user:{:04}", 6000, "1234567")
    client.set("app/page/1", "x" * 199_990, ex=1000)
    client.set("tmp:\x1b[2J\n/1", "x" * 9989)
    client.set_typed("cart", HASH, KIND)
    usage = usage_of(shell)
    assert not usage["is_sample"]
    assert list(
        map(itemgetter("prefix", "keys", "bytes", "bytes_without_expiry"), usage["groups"])
    ) == [
        ("", 6003, 330_004 + len(HASH), 130_004 + len(HASH)),
        ("app/", 6001, 320_000, 120_000),
        ("app/page/", 1, 200_000, 0),
        ("app/user:", 6000, 120_000, 120_000),
        ("tmp:", 1, 10_000, 10_000),
        ("tmp:\x1b[2J\n/", 1, 10_000, 10_000),
    ]
    assert usage["largest"][0] == {"key": "app/page/1", "bytes": 200_000, "expires": True}
    assert shell("usage", "tmp:")[1].count("tmp:\\u001b[2J\\n/") == 2
    assert usage_of(shell, "a?p/")["groups"][0]["keys"] == 0

    sample = usage_of(shell, "--seconds", "0")
    assert sample["is_sample"]
    assert sample["groups"][0]["keys"] == pytest.approx(6003 * sample["scanned"], rel=0.1)
    assert "SAMPLE" in shell("usage", "--seconds", "0")[1]


def test_ctrl_c_shows_whole_pages_as_a_sample(client, shell, monkeypatch):
    fill(client, "app/{}", 6000)
    first_page, add = shell("usage", "--seconds", "0")[1], Usage._add
    monkeypatch.setattr(
        Usage, "_add", lambda *all_: signal.raise_signal(signal.SIGINT) or add(*all_)
    )
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        assert shell("usage")[:2] == (130, first_page)
    finally:
        signal.signal(signal.SIGINT, before)


@pytest.mark.parametrize(("count", "padding"), [(4200, 0), (1100, 1000)])
def test_a_shard_that_exceeds_a_page_comes_in_parts(client, shell, count, padding):
    # A text that is followed by its CRC has a constant CRC.
    texts = (b"x" * padding + b"%d" % n for n in range(100_000))
    names = (text + crc32(text).to_bytes(4, "little") for text in texts)
    keys = list(filter(bytes.isascii, names))[:count]
    for start in range(0, count, 100):
        client.mset(dict.fromkeys(keys[start : start + 100], ""))
    assert usage_of(shell, "--seconds", "0")["groups"][0]["keys"] < count
    assert usage_of(shell)["groups"][0]["keys"] == count


def test_usage_and_holder_show_nothing_beyond_the_grants(server, client, shell):
    fill(client, "app/{}", 6000)
    client.mset({"a?/1": "", "ab/secret": ""})
    client.grant_permission("read", "app", pattern="a?/*")
    login = f"ada:{PASSWORD}"
    assert usage_of(shell, "app/", login=login)["groups"][0]["keys"] == 6000
    with client.lock("job"):
        for words in (["usage"], ["usage", "ab/"], ["holder", "job"]):
            assert shell(*words, login=login)[:2] == (4, "")
    # The ? is a wildcard in a pattern, and a plain character in a grant.
    with connect(url_of(server, login)) as ada:
        cursor, listed = None, b""
        while cursor != 0:
            page = ada.execute(Call(ScanSizes(cursor or 0, "a?/*"), lambda r: dict(r.pairs)))
            cursor, listed = int(page[b"cursor"]), listed + page[b"keys"]
    assert b"a?/1" in listed
    assert b"secret" not in listed


async def test_beyond_its_bound_the_tree_keeps_large_groups_and_marks_others(
    server, client, monkeypatch
):
    monkeypatch.setattr("vaylix_client.tools._usage._GROUPS_MAX", 20)
    fill(client, "{}/name", 6000)
    fill(client, "large/{}", 100)
    # Its checksum puts it on the last page.
    client.set(max((f"late/{n}" for n in range(100)), key=lambda k: crc32(k.encode())), "x" * 100)
    usage = Usage()
    async with await aio.connect(url_of(server)) as connected:
        while usage.scanned < 1:
            await run(usage.next_page(), connected.execute)
    shown = [(group.label.strip(), group.keys) for group in usage.tree()]
    assert shown[:3] == [("(all keys)", 6101), ("large/", 100), ("late/ (at least)", 1)]
    assert len(shown) <= 21


async def test_a_data_engine_with_a_rate_limit_counts_and_deletes_keys(tmp_path):
    engine = MemoryEngine()
    settings = Settings(
        port=0,
        data_dir=tmp_path,
        data_engine="in-memory",
        data_engine_url="anywhere",
        requests_per_second=20,
        request_burst=4,
    )
    async with (
        compose(settings, extra_plugins=[engine]) as node,
        await aio.connect(f"vaylix://{node.address}") as client,
    ):
        await client.mset({"a/1": "", "b/1": "", "b/2": ""})
        usage, deletion = Usage(), PrefixDeletion("b/")
        for operation in (usage.next_page(), deletion.count(), deletion.delete()):
            await run(operation, client.execute)
    assert [(each.prefix, each.keys) for each in usage.tree()] == [("", 3), ("b/", 2), ("a/", 1)]
    assert usage.lacks.startswith("A data engine")
    assert deletion.deleted == 2


@pytest.mark.parametrize("host", ["Shop-7d4b9c8f6d-x2k9p." * 11 + "example.org", "\x1b[2J\n"])
def test_a_lock_with_identify_names_its_host_and_process(client, shell, monkeypatch, host):
    monkeypatch.setattr("socket.gethostname", lambda: host)
    with client.lock("job", ttl=600, identify=True):
        item = client.read("job")
        assert item.value[32:].decode() == f":␛pid={os.getpid()} host={host}"
        assert item.lock_value == b""
        holder = json.loads(shell("--output", "jsonl", "holder", "job")[1])
        assert (holder["host"], holder["pid"]) == (host, os.getpid())
        assert 300 < holder["ttl"] <= 600
        code, _, refusal = shell("lock", "job", "--wait", "0", "--", "true")
        assert code == 75
        assert f"host {host!r}, process {os.getpid()}" in refusal
    assert shell("holder", "job")[0] == 5


def test_holder_reports_a_redis_lock_with_its_time_left(client, shell):
    client.set("job", "token", ex=600)
    client.set_typed("cart", HASH, KIND)
    holder = json.loads(shell("--output", "jsonl", "holder", "job")[1])
    assert (holder["value"], holder["is_plain_key"]) == ("token", True)
    assert 300 < holder["ttl"] <= 600
    assert "Redis lock or other key, no expiry\n" in shell("holder", "cart")[2]


def test_holder_exits_with_5_for_a_key_that_was_never_locked(client, shell):
    client.set("service/leader", "")
    assert shell("holder", "service/leader")[0] == 5


def test_holder_needs_no_grant_on_the_flags_of_a_key(client, shell):
    client.create_user("cron", PASSWORD)
    client.create_role("locks")
    client.grant_permission("read", "locks", pattern="*lock")
    client.grant_role("locks", "cron")
    assert shell("holder", "job.lock", login=f"cron:{PASSWORD}")[0] == 5


def test_holder_lists_up_to_1000_locks_and_plain_keys_only_below_a_prefix(client, shell):
    def listed(*prefix):
        found = json.loads(shell("--output", "jsonl", "holder", "--prefix", *prefix)[1])
        return [lock["name"] for lock in found["locks"]], found["note"]

    fill(client, "jobs/{:04}", 999)
    with client.lock("jobs/z"), client.lock("other"):
        assert listed()[0] == ["jobs/z", "other"]
        names, note = listed("jobs/")
        assert (names[:2], len(names), note) == (["jobs/z", "jobs/0000"], 1000, None)
        fill(client, "jobs/more{}", 5)
        assert listed("jobs/") == (names, "There are more than these: name a longer prefix.")


def test_a_plain_lock_stores_only_its_owner_id(client):
    with client.lock("job"):
        assert re.fullmatch(b"[0-9a-f]{32}:", client.get("job"))


@pytest.mark.medium
def test_a_job_of_the_shell_names_its_process(server):
    program = (Path(sys.executable).with_name("vaylix-client"), f"--url={url_of(server)}")
    command = (*program, "lock", "job", "--", *program, "holder", "job")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as job:
        assert f"process {job.pid}," in job.stdout.read()


def test_a_given_value_stays_as_it_is_and_names_the_holder(client, shell):
    with client.lock("job", value="db\x1b\n", ttl=600, identify=True) as lock:
        assert re.fullmatch(b"[0-9a-f]{32}:db\x1b\n", client.get("job"))
        assert shell("holder", "job")[1].startswith(r"value 'db\x1b\n', ")
        lock.set_value("")
        assert shell("holder", "job")[1].startswith("a client that names no host ")


def test_the_shell_shows_the_fields_of_a_hash(client, shell):
    client.set_typed("cart", HASH, KIND)
    assert shell("read", "cart")[1].startswith('cart=(hash) {"a": "1", "b": "0xff"}, revision=')
    (item,) = json.loads(shell("--output", "json", "read", "cart")[1])
    assert (item["value"], item["fields"]) == (None, {"a": "1", "b": "0xff"})
    (item,) = json.loads(shell("--output", "jsonl", "read", "--prefix", "c")[1])["items"]
    assert (item["value"], item["fields"][1]) == (None, {"key": "b", "value": {"base64": "/w=="}})


def test_a_hash_takes_a_lifetime_with_a_fraction_of_a_second(server, client):
    async def expire():
        async with await aio.connect(url_of(server)) as other:
            return await other.expire("cart", 2000.5)

    client.set_typed("cart", HASH, KIND)
    assert client.expire("cart", 1000.5) is True
    assert 0 < client.ttl("cart") <= 1001
    assert asyncio.run(expire()) is True
    assert client.ttl("cart") > 1001
