"""`pitr restore` says how far it reaches, and fails if its source may not cover the time."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

import vaylix_protocol as vtp
from support.local_cluster import until
from vaylix_protocol.reach import describe_reach
from vaylix_server.cli.command import root_command
from vaylix_server.testing import serve_in_memory
from vaylix_storage import (
    Batch,
    BatchKind,
    Engine,
    FileKeyProvider,
    HardState,
    RealVfs,
    SnapshotMeta,
)

# Entry N of a test's log has the time ZERO + N * 1000.
ZERO = 1_700_000_000_000


def write_log(path: Path, *, commit: int | None = None, snapshot_at_ms: int | None = None) -> None:
    """Write three entries. With `commit`, they are those of a cluster node."""
    vfs, data, term = RealVfs(), path / "data", int(commit is not None)
    provider = FileKeyProvider(data / "storage.key", vfs=vfs)
    kinds = (BatchKind.CONFIGURATION if term else BatchKind.NOOP, BatchKind.NOOP, BatchKind.NOOP)
    batches = [
        Batch.create(
            first_index=n, count=1, term=term, kind=kind, timestamp_ms=ZERO + 1000 * n, payload=b""
        )
        for n, kind in enumerate(kinds, 1)
    ]
    with closing(Engine.open(data, vfs=vfs, provider=provider, now_ms=1)) as engine:
        engine.log.append(batches, HardState(term=term, commit=commit) if term else None)
        engine.log.sync()
        if snapshot_at_ms is not None:
            meta = SnapshotMeta(3, term, ZERO + 3000, snapshot_at_ms)
            engine.commit_snapshot(engine.create_snapshot(meta).finish())


def restore(path: Path, *flags: object, source: str = "data", target: str = "new") -> Result:
    words = ("restore", "--source-dir", path / source, "--target-dir", path / target, *flags)
    return run("pitr", *words)


def run(*words: object) -> Result:
    return CliRunner().invoke(root_command(), list(map(str, words)), catch_exceptions=False)


def paste_line(refused: Result, after: str = "all that the source has") -> Result:
    program, *words = shlex.split(re.search(f"{after}.*:\n(.*)", refused.stderr)[1])
    assert (program, refused.exit_code) == ("vaylix", 1)
    return run(*words)


def assert_covers(path: Path, time_ms: int | None, *flags: object) -> None:
    done = restore(path, "--dry-run", "--force", *flags)
    assert (done.exit_code, done.stdout, "warning" in done.stderr) == (0, "", False), done.stderr
    assert describe_reach(time_ms) in done.stderr.splitlines()


def refusal_for(path: Path, time_ms: int, *flags: object, reached_ms: int) -> str:
    """Return the refusal of a restore, after checking its line and `--no-strict`."""
    flags = (f"--to-timestamp-ms={time_ms}", *flags)
    done = restore(path, *flags, "--no-strict")
    assert (done.exit_code, "warning" in done.stderr) == (0, False)
    assert describe_reach(reached_ms) in done.stderr.splitlines()
    before = sorted(path.rglob("*"))
    for target in ("new", "other target"):
        refused = restore(path, *flags, "--force", target=target)
        assert (refused.exit_code, refused.stdout, refused.stderr[:9]) == (1, "", "[ENG-012]")
    assert sorted(path.rglob("*")) == before
    window = run("pitr", "inspect", "--data-dir", path / "data").stdout
    latest = re.search(r"latest_sequence=(\d+)", window)[1]
    assert f"restored up to entry {latest} " in paste_line(refused).stderr
    shutil.rmtree(path / "other target")
    return refused.stderr


def flag_in(refusal: str) -> list[str]:
    return re.search(r"--to-[\w-]+ \S+", refusal)[0].split()


def test_a_point_within_the_source_is_reached(tmp_path: Path) -> None:
    write_log(tmp_path)
    assert_covers(tmp_path, ZERO + 1500, f"--to-timestamp-ms={ZERO + 1500}")
    assert_covers(tmp_path, ZERO + 2000, "--to-sequence=2")
    assert_covers(tmp_path, None, "--to-sequence=0")
    done = restore(tmp_path, "--to-sequence=3", "--output=json")
    assert json.loads(done.stdout)["restore"]["reached_ms"] == ZERO + 3000


@pytest.mark.parametrize(
    ("time_ms", "has_archive", "cause"),
    [
        (ZERO + 3001, False, "no archive was given"),
        (ZERO + 3001, True, "an archive gets a file only when the server removes it"),
        (ZERO * 10**6, False, "in the future"),
    ],
)
def test_a_time_after_the_end_fails_and_names_the_cause(
    tmp_path: Path, time_ms: int, cause: str, *, has_archive: bool
) -> None:
    write_log(tmp_path)
    (tmp_path / "archive").mkdir()
    archive = [f"--wal-archive-dir={tmp_path / 'archive'}"] if has_archive else []
    refusal = refusal_for(tmp_path, time_ms, *archive, reached_ms=ZERO + 3000)
    assert cause in refusal
    assert ("archive is empty; without it" in refusal) == has_archive
    assert_covers(tmp_path, ZERO + 3000, *flag_in(refusal))


def test_a_time_before_the_first_write_fails(tmp_path: Path) -> None:
    write_log(tmp_path)
    assert "the result would be empty" in refusal_for(tmp_path, ZERO, reached_ms=ZERO)


def test_seconds_instead_of_milliseconds_are_corrected_by_the_refusal(tmp_path: Path) -> None:
    write_log(tmp_path)
    seconds = ZERO // 1000 + 2
    refusal = refusal_for(tmp_path, seconds, reached_ms=seconds)
    assert_covers(tmp_path, ZERO + 2000, *flag_in(refusal))


def test_seconds_are_also_corrected_if_the_log_lacks_its_beginning(tmp_path: Path) -> None:
    write_log(tmp_path, snapshot_at_ms=ZERO + 9000)
    assert restore(tmp_path, "--to-sequence=3").exit_code == 0
    refused = restore(tmp_path, f"--to-timestamp-ms={ZERO // 1000}", source="new", target="other")
    assert (refused.exit_code, flag_in(refused.stderr)[1]) == (1, str(ZERO))


def test_a_point_outside_the_window_fails_with_a_line_that_restores_all(tmp_path: Path) -> None:
    write_log(tmp_path, snapshot_at_ms=ZERO + 9000)
    done = paste_line(restore(tmp_path, "--to-sequence=4"))
    assert (done.exit_code, "restored up to entry 3 " in done.stderr) == (0, True)
    done = paste_line(restore(tmp_path, f"--to-timestamp-ms={ZERO}", source="new", target="other"))
    assert (done.exit_code, "restored up to entry 3 " in done.stderr) == (0, True)


def test_a_time_before_the_window_gets_a_line_for_the_earliest_point(tmp_path: Path) -> None:
    write_log(tmp_path, snapshot_at_ms=ZERO + 9000)
    assert restore(tmp_path, "--to-sequence=3").exit_code == 0
    refused = restore(tmp_path, f"--to-timestamp-ms={ZERO}", source="new", target="other")
    assert "the time 2023-11-14T22:13:20.000Z cannot be restored" in refused.stderr
    assert "from 2023-11-14T22:13:23.000Z to " in refused.stderr
    refused = restore(tmp_path, f"--to-timestamp-ms={ZERO}", target="other")
    assert "restored up to entry 1 " in paste_line(refused, "the nearest point").stderr


def test_an_archive_that_does_not_exist_is_the_cause_of_a_refusal(tmp_path: Path) -> None:
    write_log(tmp_path)
    archive = f"--wal-archive-dir={tmp_path}/mistyped"
    refused = restore(tmp_path, "--to-sequence=4", archive)
    assert f"data: the archive {tmp_path}/mistyped does not exist; without it, " in refused.stderr
    assert paste_line(refused, "all that the source has without an archive").exit_code == 0


def test_the_refusal_for_a_copy_offers_the_configured_archive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_log(tmp_path)
    (archive := tmp_path / "archive").mkdir()
    (config := tmp_path / "vaylix.toml").write_text(f'wal-archive-dir = "{archive}"')
    monkeypatch.setenv("VAYLIX_CONFIG", str(config))
    refused = restore(tmp_path, "--to-sequence=4")
    assert "all that the source has, without that archive:" in refused.stderr
    again = paste_line(refused, "with the archive").stderr
    assert (f"{archive} is empty" in again, "without that" in again) == (True, False)


def test_unconfirmed_entries_fail_only_if_the_time_needs_them(tmp_path: Path) -> None:
    write_log(tmp_path, commit=2)
    assert_covers(tmp_path, ZERO + 2000, f"--to-timestamp-ms={ZERO + 2000}")
    assert "--include-unconfirmed" in refusal_for(tmp_path, ZERO + 3000, reached_ms=ZERO + 2000)
    assert_covers(
        tmp_path, ZERO + 3000, f"--to-timestamp-ms={ZERO + 3000}", "--include-unconfirmed"
    )


def test_a_later_snapshot_shows_that_a_standalone_server_was_idle(tmp_path: Path) -> None:
    write_log(tmp_path, snapshot_at_ms=ZERO + 9000)
    assert_covers(tmp_path, ZERO + 8000, f"--to-timestamp-ms={ZERO + 8000}")
    assert "the source ends at" in refusal_for(tmp_path, ZERO + 9001, reached_ms=ZERO + 9000)


def test_a_time_that_only_a_later_snapshot_covers_gets_a_note_on_the_last_write(
    tmp_path: Path,
) -> None:
    write_log(tmp_path, snapshot_at_ms=ZERO + 9000)
    idle, written = (
        restore(tmp_path, "--dry-run", f"--to-timestamp-ms={ZERO + at}") for at in (8000, 3000)
    )
    assert re.search(r"^note: the last write .*T22:13:23.000Z.* a copy", idle.stderr, re.MULTILINE)
    assert "note" not in written.stderr


def test_the_refusal_for_an_idle_server_does_not_call_its_directory_a_copy(tmp_path: Path) -> None:
    write_log(tmp_path)
    refusal = refusal_for(tmp_path, ZERO + 8000, reached_ms=ZERO + 3000)
    assert "either the server was idle" in refusal
    assert "if the source is a copy, give the server's own" in refusal


def test_a_later_snapshot_of_a_cluster_node_shows_nothing(tmp_path: Path) -> None:
    write_log(tmp_path, commit=3, snapshot_at_ms=ZERO + 9000)
    assert "the source ends at" in refusal_for(tmp_path, ZERO + 8000, reached_ms=ZERO + 3000)


def test_the_snapshot_that_a_restore_has_written_shows_nothing(tmp_path: Path) -> None:
    write_log(tmp_path, snapshot_at_ms=ZERO + 9000)
    assert restore(tmp_path, "--to-sequence=3", target="restored/data").exit_code == 0
    refusal = refusal_for(tmp_path / "restored", ZERO + 8000, reached_ms=ZERO + 3000)
    assert "the source ends at" in refusal


@pytest.mark.medium
async def test_a_stopped_server_covers_the_time_until_its_stop(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path) as running:
        assert await (await running.login()).ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        clock = running.server.services.write_path.read_time_ms
        idle_ms = clock() + 1

        async def has_passed() -> bool:
            # The snapshot is dated by the wall clock, which log time only follows.
            return time.time_ns() // 10**6 > idle_ms

        await until(has_passed)
    assert_covers(tmp_path, idle_ms, f"--to-timestamp-ms={idle_ms}")
