"""`backup_failed` ends when a member no longer attempts the work that has failed."""

import asyncio
import errno

import pytest

from support.simulated_backup import KEY, WINDOW, Node, World
from vaylix_server.backups.continuous.names import BackupKey
from vaylix_server.state.machine import SEMANTICS_VERSION, encode_semantics_version
from vaylix_storage import BatchKind

FAILED = "backup_failed"


@pytest.fixture
def world() -> World:
    world = World(seed=0)
    world.history.commit(BatchKind.SEMANTICS, encode_semantics_version(SEMANTICS_VERSION))
    return world


def run(world, scenario) -> None:
    with asyncio.Runner(loop_factory=lambda: world.loop) as runner:
        runner.run(scenario())


async def member_that_cannot_prune(world) -> Node:
    def deny(_name) -> None:
        raise OSError(errno.EACCES, "the deletion is denied")

    world.store.delete = deny
    node = Node(world, "n0")
    await asyncio.sleep(4 * WINDOW)
    assert "the deletion is denied" in node.problems[FAILED]
    return node


def test_a_member_that_is_cut_off_reports_the_failure_again_when_it_returns(world) -> None:
    async def scenario() -> None:
        node = await member_that_cannot_prune(world)
        node.cut_off_at = world.loop.time()
        await asyncio.sleep(WINDOW)
        assert FAILED not in node.problems
        node.cut_off_at = None
        await asyncio.sleep(WINDOW)
        assert "the deletion is denied" in node.problems[FAILED]

    run(world, scenario)


def test_a_diverged_member_reports_only_that_it_cannot_mark_its_snapshots(world) -> None:
    async def scenario() -> None:
        node = await member_that_cannot_prune(world)
        node.suspect_entries, world.store.capacity = range(1, 2), 0
        await asyncio.sleep(2 * WINDOW)
        assert "the store is full" in node.problems[FAILED]
        world.store.capacity = 2 * world.store.used()
        await asyncio.sleep(WINDOW)
        assert FAILED not in node.problems

    run(world, scenario)


def test_a_diverged_member_ends_the_failure_of_retention_without_its_backoff(world) -> None:
    async def scenario() -> None:
        node = await member_that_cannot_prune(world)
        denied_again, deny = asyncio.Event(), world.store.delete

        def note_and_deny(name) -> None:
            if KEY.parse(name).is_base and FAILED in node.problems:
                denied_again.set()
            deny(name)

        world.store.delete = note_and_deny
        await denied_again.wait()
        node.suspect_entries = range(1, 2)
        await asyncio.sleep(WINDOW / 20)
        assert FAILED not in node.problems

    run(world, scenario)


def test_a_diverged_member_does_not_keep_reporting_the_files_of_another_key(world) -> None:
    async def scenario() -> None:
        node, files, other = Node(world, "n0"), world.store.files, BackupKey(b"x" * 32)
        await asyncio.sleep(WINDOW)
        name, content = next(iter(files.items()))
        database = other.database("earlier", is_cluster=True)
        foreign = other.path(KEY.parse(name)._replace(database=database))
        files[foreign] = content
        await asyncio.sleep(WINDOW)
        assert "another backup key" in node.problems[FAILED]
        node.suspect_entries = range(1, 2)
        del files[foreign]
        await asyncio.sleep(WINDOW)
        assert FAILED not in node.problems

    run(world, scenario)


def test_a_member_that_is_cut_off_keeps_reporting_an_upload_that_hangs(world, monkeypatch) -> None:
    run_call, hangs = Node._run, asyncio.Event()

    def hang_at_snapshots(node, work):
        is_snapshot = getattr(work, "__name__", None) == "put"
        return (
            world.loop.create_future() if is_snapshot and hangs.is_set() else run_call(node, work)
        )

    async def scenario() -> None:
        node = Node(world, "n0")
        await asyncio.sleep(WINDOW / 2)
        hangs.set()
        await asyncio.sleep(2 * WINDOW)
        node.cut_off_at = world.loop.time()
        for _ in range(10):
            await asyncio.sleep(WINDOW / 7)
            assert "does not answer" in node.problems[FAILED]

    monkeypatch.setattr(Node, "_run", hang_at_snapshots)
    run(world, scenario)
