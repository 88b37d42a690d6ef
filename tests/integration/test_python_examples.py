"""Each Python block of the manual runs for every change, as it is written on its page.

A block is run as a program, and must print what its page shows. A block without an import goes on
where the one before it has ended. A block that is no program needs a test in `RUN_BY`.
"""

import ast
import asyncio
import inspect
import json
import os
import re
import runpy
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

import pytest

import vaylix_node
from support.manual import PAGES, ROOT, blocks_of, example
from vaylix_node import BlockingNode, Node, Role
from vaylix_server.testing import ServerProcess, free_ports

NODE = "packages/vaylix-node/README.md"
PLUGINS = "docs/reference/plugins.md"
RECIPES = "docs/guide/recipes.md"
REDIS = "docs/guide/redis.md"
HERE = "tests/integration/test_python_examples.py"
# By page and file of tests: words that only one block has, and how the name of its test begins.
RUN_BY = {
    ("README.md", "tests/integration/test_readme.py"): {"AckMode": "the_plugin_waits"},
    (RECIPES, "tests/integration/test_recipes.py"): {
        "publish": "a_holder_whose_lock_has_expired",
        "campaign": "a_leader_that_stops_or_loses_its_lock",
        "register": "an_instance_is_listed",
        "semaphore": "a_semaphore_admits",
        "keep_current": "each_configuration",
        "def mirror": "the_mirror",
        "seconds_to_wait": "the_rate_limit",
        "pay": "a_repeated_payment",
    },
    (RECIPES, "packages/vaylix-server/tests/app/test_pytest_plugin.py"): {
        "vaylix_url": "the_recipe_of_the_guide"
    },
    (REDIS, HERE): dict.fromkeys(("from_url", "hset", "pipeline"), "the_redis_client"),
    ("docs/reference/backup-behaviour.md", "tests/integration/test_operations_recipes.py"): {
        "BackupDirectory": "a_short_recipe"
    },
    (PLUGINS, "packages/vaylix-server/tests/app/test_plugin_interfaces.py"): {
        "AckMode": "the_first_plugin_of_the_manual",
        "PassphraseProvider": "the_key_provider_of_the_manual",
    },
    (PLUGINS, "packages/vaylix-server/tests/ports/test_codec_checks.py"): {
        "LineCodec": "the_example_of_the_manual_passes"
    },
    (PLUGINS, "tests/integration/test_passwordless_logins.py"): {
        "DigestFile": "the_example_passes"
    },
    (PLUGINS, "packages/vaylix-server/tests/access/test_audit_sinks.py"): {
        "FileSink": "the_example_of_the_manual_passes"
    },
    (NODE, HERE): {
        "class Counter": "the_counter_runs",
        "read_barrier": "a_proposal_is_applied",
        "BlockingNode": "a_blocking_node",
        "watch_status": "the_job_of_a_leader",
        "add_member": "a_member_is_added",
        "dry_run": "a_survivor_recovers",
        "chunks": "a_snapshot_in_chunks",
    },
}
# Patterns for the output of programs whose page does not show it.
UNSHOWN_OUTPUTS = {
    ("docs/reference/protocol.md", "exchange"): "5\n",
    ("examples/plugins/vaylix-example/README.md", "compose"): "b'hello'\n",
    ("packages/vaylix-client/README.md", "gather"): "visits: 4\n",
    ("packages/vaylix-client/README.md", "pipeline"): "a: 2\n",
    ("packages/vaylix-client/README.md", "watch_prefix"): "{'config/db': b'db1,db2'}\n",
    ("packages/vaylix-protocol/README.md", "Connection"): "alice\n",
    ("packages/vaylix-replication/README.md", "LockstepGroup"): (
        r"\[b'the first value', b'the second value'\]\n"
    ),
    ("packages/vaylix-server/README.md", "compose"): r"serving on 127\.0\.0\.1:\d+\n",
}


def programs():
    """Return the blocks that `RUN_BY` does not name, each joined with those that continue it."""
    named = [(page, words) for (page, _), tests in RUN_BY.items() for words in tests]
    found = []
    for page in PAGES:
        for block in blocks_of(page, "python", "py", "python3", "pycon"):
            if any(page == other and words in block.text for other, words in named):
                continue
            if found and found[-1].page == page and "import " not in block.text:
                first = found.pop()
                found.append(first._replace(text=first.text + block.text, output=block.output))
            else:
                found.append(block)
    return found


def expected_of(program):
    """Return a pattern for the output: the next text block, or the comments behind `print`."""
    for (page, words), pattern in UNSHOWN_OUTPUTS.items():
        if page == program.page and words in program.text:
            return pattern
    comments = re.findall(r"print\(.*\)  # (.*\n)", program.text)
    return re.escape(program.output or "".join(comments))


def install_beside(page, folder):
    """Return the variables with which Python finds the plugins of the page's example package."""
    if not page.startswith("examples/plugins/"):
        return {}
    home = (ROOT / page).parent
    project = tomllib.loads((home / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    (metadata := folder / "example-1.dist-info").mkdir()
    (metadata / "METADATA").write_text(f"Name: {project['name']}\nVersion: 1\n")
    with (metadata / "entry_points.txt").open("w") as file:
        for group, points in project["entry-points"].items():
            file.writelines([f"[{group}]\n", *(f"{name} = {points[name]}\n" for name in points)])
    return {"PYTHONPATH": f"{folder}{os.pathsep}{home / 'src'}"}


@pytest.mark.medium
@pytest.mark.parametrize("program", programs(), ids=str)
def test_a_program_prints_what_its_page_shows(program, tmp_path_factory):
    # With a short name, since a program puts a socket below it.
    tmp_path = tmp_path_factory.mktemp("run")
    variables = os.environ | {"TMPDIR": str(tmp_path)} | install_beside(program.page, tmp_path)
    with ExitStack() as stack:
        text = program.text
        if "9173" in text:
            server = stack.enter_context(ServerProcess(tmp_path / "server"))
            text = text.replace("9173", str(server.address[1]))
        command = [sys.executable, "-W", "error", "-c", text]
        done = subprocess.run(
            command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
        )
    assert (done.returncode, done.stderr) == (0, "")
    without_log = re.sub(r"(?m)^\[(INFO|WARN)\] \[server\..*\n", "", done.stdout)
    assert re.fullmatch(expected_of(program), without_log), done.stdout


@pytest.mark.parametrize("program", programs(), ids=str)
def test_a_program_uses_all_that_it_defines_and_has_a_result(program):
    tree = ast.parse(program.text)
    defined = {node.name for node in tree.body if hasattr(node, "name")}
    used = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
    assert defined <= used, "nothing runs these; write a test for them, and name it in RUN_BY"
    assert expected_of(program), "show the output in a text block, or add it to UNSHOWN_OUTPUTS"


@pytest.mark.medium
@pytest.mark.parametrize(("page", "file"), RUN_BY)
def test_each_other_block_has_a_test_that_runs_for_every_change(page, file):
    module = runpy.run_path(str(ROOT / file))
    of_module = module.get("pytestmark", [])
    for words, beginning in RUN_BY[page, file].items():
        assert example(page, words)
        tests = [each for name, each in module.items() if name.startswith(f"test_{beginning}")]
        assert tests, beginning
        marks = [*getattr(tests[0], "pytestmark", [])]
        marks += of_module if isinstance(of_module, list) else [of_module]
        names = {mark.name for mark in marks}
        assert "long" not in names or "smoke" in names, beginning
        assert not names & {"exhaustive", "skip", "xfail"}, beginning


@pytest.mark.medium
def test_the_redis_client_stores_a_string_a_hash_and_a_counter(tmp_path):
    with ServerProcess(tmp_path / "data", "--listen=resp=127.0.0.1:0") as server:
        names = {}
        for words in ("from_url", "hset", "pipeline"):
            text = example(REDIS, words).text
            exec(text.replace(":6379", f":{server.address_of('resp')[1]}"), names)
        with names["cache"] as cache:
            assert cache.mget("greeting", "visits") == [b"hello", b"1"]
            assert cache.hgetall("session:42") == {b"user": b"ann", b"theme": b"dark"}
            assert all(cache.ttl(key) > 0 for key in ("greeting", "session:42", "visits"))


# The README of vaylix-node


@pytest.fixture
def names(tmp_path, monkeypatch):
    """Return what the later blocks take for granted, for a cluster of one on a free port."""
    monkeypatch.chdir(tmp_path)
    found = {"vaylix_node": vaylix_node, "Role": Role, "json": json, "Iterator": Iterator}
    exec(example(NODE, "class Counter").text.partition("asyncio.run(")[0], found)
    return found | {
        "PEERS": {"a": f"127.0.0.1:{free_ports(1)[0]}"},
        "Node": partial(Node, election_timeout_seconds=0.2),
        "BlockingNode": partial(BlockingNode, election_timeout_seconds=0.2),
    }


def node_of(names, machine, name="a"):
    peers, secret = names["PEERS"], names["SECRET"]
    directory = f"counter-{name}"
    return names["Node"](machine, directory=directory, node_id=name, peers=peers, secret=secret)


async def run(text, names):
    """Run a block that may have `await` outside of a function."""
    result = eval(compile(text, NODE, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    if inspect.isawaitable(result):
        await result


@pytest.mark.medium
def test_the_counter_runs_as_three_processes():
    command = [sys.executable, ROOT / "scripts/run_readme.py", ROOT / NODE]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert len(set(map(int, done.stdout.split()))) == 6


@pytest.mark.medium
async def test_a_proposal_is_applied_and_then_read(names):
    async with node_of(names, counter := names["Counter"]()) as node:
        names.update(node=node, counter=counter, command=b"+2")
        await run(example(NODE, "read_barrier").text, names)
    assert (names["result"], names["value"]) == (2, 2)


@pytest.mark.medium
def test_a_blocking_node_reads_what_it_has_proposed(names):
    exec(example(NODE, "BlockingNode").text, names)
    names["node"].close()
    assert names["value"] == 1


@pytest.mark.medium
async def test_the_job_of_a_leader_ends_with_its_node(names):
    jobs = asyncio.Queue()

    async def send_reminders():
        jobs.put_nowait(asyncio.current_task())
        await asyncio.Future()

    async with node_of(names, names["Counter"]()) as node:
        names.update(node=node, send_reminders=send_reminders)
        watching = asyncio.create_task(run(example(NODE, "watch_status").text, names))
        job = await jobs.get()
    await asyncio.wait([watching, job])
    assert (watching.result(), job.cancelled(), names["job"]) == (None, True, None)


@pytest.mark.medium
async def test_a_member_is_added_and_another_removed(names):
    a, b, d = (f"127.0.0.1:{port}" for port in free_ports(3))
    text = re.sub(r"[\d.]+:7104", d, example(NODE, "add_member").text)
    on_new_machine, on_member = text.split("\n\n")
    names["PEERS"] = {"a": a, "b": b}
    async with node_of(names, names["Counter"]()), node_of(names, names["Counter"](), "b") as node:
        waiting = asyncio.create_task(run(on_new_machine, names))
        try:
            await node.propose(b"+1")
            await run(on_member, names | {"node": node})
            # Its majority needs the new member.
            assert await node.propose(b"+1") == 2
            assert set(node.status.voters) == {"b", "d"}
        finally:
            waiting.cancel()
            await asyncio.wait([waiting])
    assert waiting.cancelled()


@pytest.mark.medium
async def test_a_survivor_recovers_and_goes_on_alone(names, capsys):
    names["PEERS"] = dict(zip("ab", (f"127.0.0.1:{port}" for port in free_ports(2)), strict=True))
    async with node_of(names, names["Counter"]()) as node, node_of(names, names["Counter"](), "b"):
        await node.propose(b"+1")
    await asyncio.to_thread(exec, example(NODE, "dry_run").text, names)
    assert re.search(r"[1-9]", capsys.readouterr().out)
    async with node_of(names, names["Counter"]()) as node:
        assert await node.propose(b"+1") == 2


@pytest.mark.medium
async def test_a_snapshot_in_chunks_is_restored(names):
    exec(example(NODE, "chunks").text, names)

    class Table:
        snapshot, restore = names["snapshot"], names["restore"]

        def __init__(self):
            self.table, self.applied = {}, 0

        def apply(self, command):
            self.applied += 1
            self.table[command.decode()] = self.applied

    async with node_of(names, Table()) as node:
        for key in (b"x", b"y"):
            await node.propose(key)
        await node.take_snapshot()
    async with node_of(names, machine := Table()) as node:
        await node.read_barrier()
    assert (machine.table, machine.applied) == ({"x": 1, "y": 2}, 0)
