"""The continuous backup against a model. `VAYLIX_BACKUP_SEEDS=500` tries more seeds."""

from __future__ import annotations

import os

import pytest

from support.simulated_backup import World
from vaylix_server.backups.continuous import catalog
from vaylix_server.backups.continuous.recovery import choice, fetching, planning, restore
from vaylix_server.backups.continuous.recovery.request import Request
from vaylix_server.backups.continuous.upload import (
    full_store,
    gaps,
    history,
    retention,
    source,
    writer,
)
from vaylix_storage.snapshot._snapshot import SnapshotWriter

STEPS = 48


def simulate(seed: int, monkeypatch, steps: int = STEPS) -> None:
    world = World(seed)
    monkeypatch.setattr(source, "wall_ms", world.wall_ms)
    monkeypatch.setattr(writer, "PIECE_BYTES", 500)
    monkeypatch.setattr(writer, "BASE_AFTER_BYTES", 3000)
    monkeypatch.setattr(full_store, "LARGE_GAP_BYTES", 2000)
    monkeypatch.setattr(writer, "_POLL_SECONDS", 10)
    monkeypatch.setattr(writer, "token_hex", lambda size: world.rng.randbytes(size).hex())
    monkeypatch.setattr(fetching, "_PAUSE_SECONDS_MIN", 0)
    monkeypatch.setattr(fetching, "_PAUSE_SECONDS_MAX", 0)
    world.run(steps)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=pytest.mark.long if seed else pytest.mark.medium)
        for seed in range(int(os.environ.get("VAYLIX_BACKUP_SEEDS", "4")))
    ],
)
def test_every_offered_time_restores_what_was_committed_then(seed, monkeypatch) -> None:
    simulate(seed, monkeypatch)


def _horizon_at_the_end(recent) -> int:
    return min(chain.last.time_ms for chain in recent)


def _uptime_by_the_wall_clock(_writer, _chain) -> int:
    return source.wall_ms()


def _never_stale(node):
    now_ms = node.write_path.read_time_ms()
    return source.position_of(node.machine, now_ms, source.wall_ms(), is_current=True)


def _fixed_salt(*arguments, create=SnapshotWriter.create, **keywords):
    return create(*arguments, **keywords, random_bytes=bytes)


def _ignoring_the_time(files, needed, _time_ms, *rest, replay=restore._replay):
    return replay(files, needed, None, *rest)


def _unchecked(_planner, requests, _seen):
    return requests


def _ending_too_early(request, time_ms, ending_at=Request.ending_at):
    return ending_at(request, time_ms - 60_000)


# What is replaced, by what, the first seed to try, and the rule that it breaks.
BUGS = {
    "late horizon": (retention, "_horizon_ms", _horizon_at_the_end, 1, "was removed"),
    "wall clock": (writer.BackupWriter, "_uptime_ms", _uptime_by_the_wall_clock, 1, "was removed"),
    "no retention": (retention, "_remove_before", lambda *_: None, 1, "too much is kept"),
    "stale member": (source.NodeSource, "position", _never_stale, 0, "differs"),
    "whole pieces": (restore, "_replay", _ignoring_the_time, 1, "differs"),
    "all chains": (catalog.Database, "serving", lambda database, _: database, 11, "differs"),
    "no advance": (restore, "revision_advance", lambda *_, **__: None, 1, "token repeats"),
    "fixed salt": (SnapshotWriter, "create", _fixed_salt, 1, "share a key"),
    "no doubt": (planning, "newest_shortfall", lambda *_: None, 1, "falls short"),
    "no wait": (planning.Planner, "_require_last_writes", lambda *_: None, 1, "not seen the end"),
    "unchecked lines": (planning.Planner, "working", _unchecked, 1, "printed line fails"),
    "early line": (Request, "ending_at", _ending_too_early, 1, "gives all that exists"),
}


@pytest.mark.long
@pytest.mark.exhaustive
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug, monkeypatch) -> None:
    owner, name, replacement, seed, rule = BUGS[bug]
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(AssertionError, match=rule):  # noqa: PT012 - the first seed that shows it
        for each in range(seed, seed + 40, 4):
            simulate(each, monkeypatch)


@pytest.mark.long
@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("owner", "name", "replacement", "rule"),
    [
        (history.StoredHistory, "stalled_ms", lambda *_: 0, "no space|kept for ever"),
        (history.StoredHistory, "note_broken_chain", lambda *_: None, "not reported"),
        (writer, "REPLACEMENTS_MAX", 0, "pile up"),
        (gaps, "GAPS_MAX", 1, "not resumed"),
        (full_store, "_by_chain", lambda _: (), "delays new writes"),
        (choice.Lifetime, "continues", choice.Lifetime.outlives, "trial replaces"),
    ],
)
def test_an_incident_finds_a_planted_bug(owner, name, replacement, rule, monkeypatch) -> None:
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(AssertionError, match=rule):
        simulate(1, monkeypatch, steps=0)
