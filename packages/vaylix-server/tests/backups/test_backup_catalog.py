"""What a listing costs, and which of its databases the commands take."""

from __future__ import annotations

import tracemalloc
from dataclasses import replace

import msgspec
import pytest

from vaylix_server.backups.continuous.catalog import databases_in
from vaylix_server.backups.continuous.files import Origin, PieceHead
from vaylix_server.backups.continuous.names import BackupKey, FileName
from vaylix_server.backups.continuous.recovery.choice import candidates, likeliest, survivors
from vaylix_server.interfaces import StoredFile
from vaylix_server.state.ancestry import Ancestry

KEY, CHAIN, MINUTE = BackupKey(bytes(32)), f"000001-{0:016}", 60_000


def database(identity, first, last, *, wrote=0, source=None, skew=0, **options):
    """Return a database that has uploaded each minute, and has written until the minute `wrote`."""
    name, listing = KEY.database(identity, is_cluster=False), []
    for minute in range(options.get("kept_from", first), last + 1):
        times = (minute + skew) * MINUTE, (minute - first) * MINUTE
        file = FileName(name, CHAIN, minute, max(first, min(minute, wrote)), *times, is_base=False)
        listing.append(StoredFile(KEY.path(file), 1, minute * MINUTE))
    version = source and (source.version if options.get("resumes") else f"{source.name}@1")
    origin = Origin(options.get("directory", identity), first, {}, version, options.get("index", 0))
    head = PieceHead(origin, times[0], None, 0 if options.get("stopped") else 2 * MINUTE)
    return databases_in(listing, KEY)[name].with_heads({CHAIN: head})


P = database("p", 100, 200, wrote=150, kept_from=140)
Q = database("q", 10, 50, wrote=50)
COPY = {"source": P}
SUCCESSOR = {"source": P, "resumes": True}
# The minutes and options of another database, what `restore` takes, and what `verify` takes.
CASES = {
    "a copy was killed": (160, 170, COPY | {"wrote": 170}, "p", "p"),
    "a copy has just stopped": (190, 201, SUCCESSOR | {"stopped": True}, "p", "p"),
    "a copy runs": (160, 201, COPY | {"wrote": 201}, "px", "p"),
    "a copy runs with a clock ahead": (160, 200, COPY | {"wrote": 200, "skew": 60}, "px", "p"),
    "a copy runs with a clock behind": (160, 200, COPY | {"skew": -60}, "px", "p"),
    "a copy was forgotten": (120, 300, COPY | {"wrote": 125}, "px", "px"),
    "a forgotten copy takes writes": (140, 300, COPY | {"wrote": 300}, "px", "x"),
    "a forgotten copy has a clock ahead": (140, 300, COPY | {"wrote": 300, "skew": 90}, "px", "x"),
    "the new copy has a clock ahead": (160, 300, COPY | {"wrote": 250, "skew": 90}, "x", "x"),
    "a successor has a clock behind": (210, 400, SUCCESSOR | {"wrote": 400, "skew": -90}, "x", "x"),
    "the applications moved to a copy": (160, 300, COPY | {"wrote": 250}, "x", "x"),
    "all entries were restored": (210, 220, SUCCESSOR | {"index": 150}, "x", "x"),
    "an earlier time was restored": (210, 220, SUCCESSOR, "px", "x"),
    "an earlier time is in use": (210, 220, SUCCESSOR | {"wrote": 215}, "x", "x"),
    "an empty replacement": (210, 900, {"wrote": 900}, "px", "px"),
    "a stray server before the window": (110, 120, {"wrote": 120}, "px", "p"),
    "a stray server had data and no writes": (110, 120, {}, "px", "p"),
    "an unrelated server runs": (110, 199, {}, "px", "px"),
    "an older unrelated server goes on": (10, 230, {"wrote": 230}, "px", "px"),
    "an older unrelated server has long gone on": (10, 400, {"wrote": 400}, "px", "x"),
    "an unrelated restored server goes on": (190, 230, {"wrote": 230, "source": Q}, "px", "x"),
    "a copy in long use was lost": (105, 190, COPY | {"wrote": 190}, "px", "p"),
    "a copy was only read for long": (105, 190, COPY, "p", "p"),
    "it has become a cluster": (210, 220, {"wrote": 215, "directory": "p"}, "x", "x"),
    "it has become a cluster that is idle": (210, 220, {"directory": "p"}, "px", "x"),
}


@pytest.mark.parametrize("case", CASES)
def test_a_database_is_taken_only_if_it_supersedes_the_other(case) -> None:
    first, last, options, restored, verified = CASES[case]
    both = {"p": P, "x": database("x", first, last, **options)}
    databases = {each.name: each for each in both.values()}
    assert candidates(databases) == [both[letter].name for letter in restored]
    assert likeliest(databases) == [both[letter].name for letter in verified]


def test_a_staging_copy_with_writes_does_not_supersede_production_that_was_just_lost() -> None:
    production = database("p", 100, 300, wrote=300)
    staging = database("x", 120, 330, wrote=330, source=production)
    databases = {each.name: each for each in (production, staging)}
    assert candidates(databases) == likeliest(databases) == list(databases)


def test_an_older_staging_server_does_not_supersede_production_that_was_just_restored() -> None:
    restored = database("r", 210, 220, **SUCCESSOR, index=150)
    for staging in (database("x", 10, 230, wrote=230), database("x", 105, 230, wrote=230, **COPY)):
        databases = {each.name: each for each in (P, restored, staging)}
        assert candidates(databases) == likeliest(databases) == [restored.name, staging.name]


def test_the_last_of_several_restores_supersedes_all_that_it_descends_from() -> None:
    first = database("1", 210, 220, **SUCCESSOR)
    second = database("2", 230, 240, wrote=240, source=first, resumes=True)
    again = database("3", 250, 260, wrote=260, **SUCCESSOR)
    look = database("4", 252, 254, **SUCCESSOR)
    databases = {each.name: each for each in (P, first, second)}
    assert candidates(databases) == [second.name]
    assert candidates(databases | {again.name: again, look.name: look}) == [again.name]


def test_a_drill_does_not_supersede_production_by_becoming_another_database() -> None:
    drill = database("x", 140, 220, wrote=220, **COPY)
    grown = database("y", 230, 400, wrote=400, directory="x")
    assert candidates({each.name: each for each in (P, drill, grown)}) == [P.name, grown.name]


def test_a_clock_ahead_does_not_date_a_copied_directory_after_the_end_of_its_source() -> None:
    drill = database("x", 140, 300, wrote=300, skew=90)
    ancestry = Ancestry(made_ms=229 * MINUTE, sources={"p": 139})
    head = msgspec.structs.replace(
        drill.heads[CHAIN], origin=Origin("x", 140, {}, ancestry=ancestry)
    )
    databases = {P.name: P, drill.name: drill.with_heads({CHAIN: head})}
    assert (candidates(databases), likeliest(databases)) == ([P.name, drill.name], [drill.name])


def test_the_file_times_of_a_store_that_was_copied_cause_no_conflict() -> None:
    source = database("p", 100, 200, wrote=200, stopped=True)
    successor = database("x", 210, 400, wrote=400, source=source)
    times = {"modified_ms": 500 * MINUTE, "first_modified_ms": 500 * MINUTE}
    databases = {each.name: replace(each, **times) for each in (source, successor)}
    assert candidates(databases) == [successor.name]


def test_a_drill_from_the_predecessor_of_production_does_not_supersede_production() -> None:
    production = database("r", 210, 240, wrote=240, **SUCCESSOR)
    drill = database("x", 220, 260, wrote=260, **SUCCESSOR)
    databases = {each.name: each for each in (P, production, drill)}
    assert candidates(databases) == [production.name, drill.name]


def test_the_listing_of_a_week_at_an_interval_of_a_second_takes_under_300_mib() -> None:
    sample, week = 1000, 3 * 8 * 86_400 / 0.8
    files = (FileName(P.name, CHAIN, *[2**40 + n] * 4, is_base=False) for n in range(sample))
    listing = [StoredFile(KEY.path(file), 600, 0) for file in files]
    tracemalloc.start()
    try:
        databases_in(listing, KEY)
        assert tracemalloc.get_traced_memory()[1] / sample * week < 300 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("source", ["the lost database", "the trial"])
@pytest.mark.parametrize("wrote", [0, 240])
def test_a_trial_without_a_write_is_not_restored_instead_of_a_database_with_writes(
    source, wrote
) -> None:
    trial = database("t", 210, 300, **SUCCESSOR, index=150)
    origin = SUCCESSOR if source == "the lost database" else {"source": trial}
    production = database("r", 220, 240, wrote=wrote, **origin)
    databases = {each.name: each for each in (P, trial, production)}
    assert candidates(databases) == ([trial.name, production.name] if wrote else [trial.name])
    assert survivors(databases) == likeliest(databases) == [trial.name]


def test_a_trial_without_a_write_is_not_restored_instead_of_inherited_writes() -> None:
    trial = database("t", 210, 300, **SUCCESSOR, index=150)
    second = database("2", 220, 240, wrote=240, **SUCCESSOR)
    third = database("3", 250, 260, source=second, resumes=True, index=240)
    databases = {each.name: each for each in (P, trial, second, third)}
    assert candidates(databases) == [trial.name, third.name]


def test_an_ended_drill_of_the_lost_database_is_not_in_the_way_of_an_idle_successor() -> None:
    drill = database("x", 160, 170, wrote=170, **COPY)
    successor = database("r", 210, 220, **SUCCESSOR, index=150)
    assert candidates({each.name: each for each in (P, drill, successor)}) == [successor.name]
