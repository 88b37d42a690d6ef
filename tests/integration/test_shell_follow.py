"""`follow` and `watch` of the shell, at real servers."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.processes import eventually
from vaylix_client.blocking import connect
from vaylix_protocol.hashes import KIND, encode_hash
from vaylix_server.testing import ClusterProcesses, ServerProcess, free_ports

pytestmark = pytest.mark.medium
PROGRAMS = Path(sys.executable).parent
MANUAL = Path(__file__).parents[2] / "docs/reference/client.md"
LOST = "warning: the connection was lost; trying again\n"


def url_of(server, login="vaylix:vaylix"):
    return f"vaylix://{login}@127.0.0.1:{server.address[1]}"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with ServerProcess(tmp_path_factory.mktemp("data")) as process:
        yield process


@pytest.fixture
def url(server):
    return url_of(server)


@pytest.fixture
def client(url):
    with connect(url) as connected:
        connected.clear()
        yield connected


@contextmanager
def started(*command, **options):
    pipe = subprocess.PIPE
    # What runs in the background may ignore SIGINT, and a child would inherit that.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    with subprocess.Popen(
        command, stdout=pipe, stderr=pipe, text=True, start_new_session=True, **options
    ) as process:
        signal.signal(signal.SIGINT, before)
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


def shell(url, *words):
    return started(PROGRAMS / "vaylix-client", "--url", url, *words)


def following(url, *words, output="jsonl"):
    return shell(url, "follow", "--prefix", "c/", "--output", output, *words)


def lines(process, count):
    return [json.loads(process.stdout.readline()) for _ in range(count)]


def texts(process, count):
    read = (process.stdout.readline().removesuffix("\n") for _ in range(count))
    return [re.sub(r"(revision|ttl_ms)=[1-9]\d*", r"\1=N", line) for line in read]


def brief(read):
    return [(line["action"], line.get("key")) for line in read]


def test_each_change_is_a_line_of_text_with_its_place_in_the_transaction(url, client):
    client.set("c/a", "1")
    with following(url, output="table") as process:
        assert texts(process, 2) == [
            "0/1 RESET, revision=N",
            "1/1 put c/a=1, revision=N, ttl_ms=none",
        ]
        client.mset({"c/b": "", "c/c": b"\xff", "other": "x"})
        client.set_typed("c/h", encode_hash({b"f": b"v"}), KIND)
        client.expire("c/a", 600)
        client.delete("c/b")
        assert texts(process, 5) == [
            "1/2 put c/b=, revision=N, ttl_ms=none",
            "2/2 put c/c=0xff, revision=N, ttl_ms=none",
            '1/1 put c/h=(hash) {"f": "v"}, revision=N, ttl_ms=none',
            "1/1 renew c/a, revision=N, ttl_ms=N",
            "1/1 delete c/b, revision=N",
        ]
        client.clear()
        assert texts(process, 1) == ["0/0 RESET, revision=N"]


def test_users_text_cannot_pass_for_a_line_or_act_on_the_terminal(url, client):
    with following(url, output="raw") as process:
        texts(process, 1)
        client.set("c/\n\x1b[2J", "\n0/0 RESET\u202e")
        client.delete("c/\n\x1b[2J")
        assert texts(process, 2) == [
            r'1/1 put "c/\n\u001b[2J"=\n0/0 RESET\u202e, revision=N, ttl_ms=none',
            r'1/1 delete "c/\n\u001b[2J", revision=N',
        ]


@pytest.mark.parametrize("output", ["json", "jsonl"])
def test_lines_of_json_have_the_items_as_read_shows_them(url, client, output):
    with following(url, output=output) as process:
        lines(process, 1)
        client.mset({"c/a\n\x7f": b"\xff\x00", "c/b": ""})
        client.set_typed("c/h", encode_hash({b"f": b"\xff"}), KIND)
        client.set("c/t", "é", ex=600)
        with shell(url, "--output", "jsonl", "read", "--prefix", "c/") as read:
            items = lines(read, 1)[0]["items"]
        assert items[0]["value"] == {"base64": "/wA="}
        for line, item in zip(lines(process, 4), items, strict=True):
            del line["cursor"], line["number"], line["count"]
            assert line == {"type": "change", "action": "put", **item}
        client.set("c/e", "x", px=1)
        assert brief(lines(process, 2)) == [("put", "c/e"), ("expire", "c/e")]


def test_a_replaced_value_looks_neither_absent_nor_empty(url, client):
    with following(url) as process:
        after = lines(process, 1)[0]["cursor"]
    client.set("c/a", "x" * 100_000)
    client.set("c/a", "")
    with following(url, "--after", after) as process:
        replaced, empty = lines(process, 2)
    assert (replaced["action"], replaced["is_replaced"], "value" in replaced) == (
        "put",
        True,
        False,
    )
    assert (empty["value"], "is_replaced" in empty) == ("", False)
    with following(url, "--after", after, output="plain") as process:
        assert texts(process, 1) == ["1/1 put c/a (value already replaced), revision=N"]


def test_the_cursor_of_each_line_goes_on_with_the_next_line(url, client):
    with following(url) as process:
        read = lines(process, 1)
        client.mset({"c/c": "1", "c/a": "2", "c/b": "3"})
        client.rename("c/c", "c/d")
        client.set("c/z", "last")
        read += lines(process, 6)
    assert [line["number"] for line in read] == [0, 1, 2, 3, 1, 2, 1]
    assert [line["key"] for line in read[1:6]] == ["c/a", "c/b", "c/c", "c/c", "c/d"]
    for done, line in enumerate(read[:-1], 1):
        with following(url, "--after", line["cursor"]) as process:
            assert lines(process, len(read) - done) == read[done:]


def test_a_cursor_within_a_listing_leads_to_a_new_reset(url, client):
    client.mset({"c/a": "1", "c/b": "2"})
    with following(url) as process:
        read = lines(process, 3)
    for cursor in {read[0]["cursor"], read[1]["cursor"], ""}:
        with following(url, "--after", cursor) as process:
            assert brief(lines(process, 3)) == [("reset", None), ("put", "c/a"), ("put", "c/b")]


def test_a_reset_skips_nothing_for_a_cursor_within_a_transaction(url, client):
    with following(url) as process:
        lines(process, 1)
        client.mset({"c/a": "1", "c/b": "2"})
        after = lines(process, 1)[0]["cursor"]
    client.clear()
    with following(url, "--after", after) as process:
        assert brief(lines(process, 1)) == [("reset", None)]
        client.mset({"c/x": "1", "c/y": "2"})
        assert brief(lines(process, 2)) == [("put", "c/x"), ("put", "c/y")]


@pytest.mark.parametrize("operands", [["c/a"], ["--prefix", "c/"]])
def test_the_listing_can_be_left_out(url, client, operands):
    client.set("c/a", "old")
    with shell(url, "follow", *operands, "--no-listing") as process:
        assert texts(process, 1) == ["0/0 RESET, revision=N"]
        client.set("c/a", "new")
        assert texts(process, 1) == ["1/1 put c/a=new, revision=N, ttl_ms=none"]


@pytest.mark.parametrize(
    ("end", "code", "errors"),
    [
        (lambda process: process.send_signal(signal.SIGINT), 130, "vaylix-client: interrupted\n"),
        (lambda process: process.terminate(), -signal.SIGTERM, ""),
        (lambda process: process.stdout.close(), 141, ""),
    ],
    ids=["Ctrl-C", "SIGTERM", "closed pipe"],
)
@pytest.mark.usefixtures("client")
def test_it_ends_quietly_although_nothing_changes(url, end, code, errors):
    with following(url) as process:
        lines(process, 1)
        end(process)
        assert (process.wait(), process.stderr.read()) == (code, errors)


@pytest.mark.long
def test_an_outage_is_noted_and_a_restart_brings_a_reset(tmp_path):
    flag = f"--port={free_ports(1)[0]}"
    with (
        ServerProcess(tmp_path, flag) as first,
        following(url_of(first)) as follow,
        shell(url_of(first), "watch", "c/a") as watch,
    ):
        lines(follow, 1)
        texts(watch, 1)
        first.kill()
        assert follow.stderr.readline() == watch.stderr.readline() == LOST
        with ServerProcess(tmp_path, flag) as second, connect(url_of(second)) as client:
            assert follow.stderr.readline() == watch.stderr.readline() == "connected again\n"
            assert brief(lines(follow, 1)) == [("reset", None)]
            client.set("c/a", "1")
            assert brief(lines(follow, 1)) == [("put", "c/a")]
            assert texts(watch, 1) == ["c/a=1, revision=N, ttl_ms=none"]


@pytest.mark.long
def test_a_cursor_within_a_transaction_holds_at_another_node(tmp_path):
    with ClusterProcesses(tmp_path) as cluster:
        leader = cluster.wait_for_leader()
        urls = {name: url_of(node, "vaylix:secret") for name, node in cluster.nodes.items()}
        with following(urls[leader]) as process, connect(urls[leader]) as client:
            lines(process, 1)
            client.mset({f"c/{number}": "v" for number in (3, 1, 2)})
            first, *rest = lines(process, 3)
        for name in urls.keys() - {leader}:
            with following(urls[name], "--after", first["cursor"]) as process:
                assert lines(process, 2) == rest


def test_a_loss_of_the_permission_ends_it_with_the_refusal(server, url, client):
    setup = [
        "create role readers",
        "grant permission read on c/* to readers",
        "create user ada password long-enough-1",
        "grant role readers to ada",
    ]
    with shell(url, "-c", "\n".join(setup)) as process:
        assert process.wait() == 0
    with following(url_of(server, "ada:long-enough-1")) as process:
        lines(process, 1)
        with shell(url, "revoke role readers from ada") as revoke:
            assert revoke.wait() == 0
        client.set("c/a", "secret")
        output, errors = process.communicate()
    assert (process.returncode, output) == (4, "")
    assert re.fullmatch(r"\[SRV-017\] .+; .+\n", errors)


@pytest.mark.long
def test_a_server_without_history_refuses_follow_and_serves_watch(tmp_path):
    with ServerProcess(tmp_path, "--watch-history-bytes=0") as server:
        with shell(url_of(server), "follow", "k") as process:
            output, errors = process.communicate()
        assert (process.returncode, output) == (1, "")
        assert re.fullmatch(r"\[SRV-\d+\] .*no history.*; use `watch`.*\n", errors)
        with shell(url_of(server), "watch", "k") as process:
            assert process.stdout.readline().startswith("k=(nil)")


def test_watch_shows_a_prefix_of_more_than_10_000_keys(url, client):
    for start in range(0, 10_250, 250):
        client.mset({f"c/{number}": "v" for number in range(start, start + 250)})
    with shell(url, "watch", "--prefix", "c/", "--output", "jsonl") as process:
        assert len(lines(process, 1)[0]["items"]) == 10_250


def test_the_script_of_the_manual_logs_each_change_once_across_a_restart(url, client, tmp_path):
    script = re.search(
        r"### Changes in the shell.*?```sh\n(.*?)```", MANUAL.read_text(), re.DOTALL
    )[1]
    environment = {**os.environ, "PATH": f"{PROGRAMS}:{os.environ['PATH']}", "VAYLIX_URL": url}
    log = tmp_path / "changes.jsonl"

    def run_until(count):
        with started("sh", "-c", script, env=environment, cwd=tmp_path):
            eventually(lambda: log.exists() and log.read_text().count("\n") >= count)

    run_until(1)
    client.mset({"config/a": "1", "config/b": "2"})
    run_until(3)
    whole = log.read_text().splitlines(keepends=True)
    log.write_text("".join(whole[:2]))
    client.delete("config/a")
    run_until(4)
    read = map(json.loads, log.read_text().splitlines())
    assert brief(read) == [
        ("reset", None),
        ("put", "config/a"),
        ("put", "config/b"),
        ("delete", "config/a"),
    ]
