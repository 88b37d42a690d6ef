"""What a listing costs, and which of its databases the commands take."""

from __future__ import annotations

import tracemalloc
from dataclasses import replace

import msgspec
import pytest

from vaylix_server.backups.continuous.catalog import databases_in
from vaylix_server.backups.continuous.files import Genesis, PieceHead
from vaylix_server.backups.continuous.names import BackupKey, FileName
from vaylix_server.backups.continuous.recovery.choice import candidates, in_use
from vaylix_server.interfaces import StoredFile
from vaylix_server.state.ancestry import Ancestry

KEY, CHAIN, MINUTE = BackupKey(bytes(32)), f"000001-{0:016}", 60_000


def database(identity, first, last, *, wrote=0, source=None, skew=0, **options):
    """Return a database that has uploaded each minute, and has written until the minute `wrote`."""
    name, listing = KEY.database(identity, is_cluster=False), []
    start = options.get("index", min(first, source.last_index) if source else first)
    for minute in range(options.get("kept_from", first), last + 1):
        times = (minute + skew) * MINUTE, (minute - first) * MINUTE
        file = FileName(
            name,
            CHAIN,
            minute,
            max(start, min(minute, wrote) * (minute > first)),
            *times,
            is_base=False,
        )
        listing.append(StoredFile(KEY.path(file), 1, minute * MINUTE))
    version = source and (source.version if options.get("resumes") else f"{source.name}@1")
    genesis = Genesis(options.get("directory", identity), start, {}, version)
    if source:
        # Entry numbers are minutes.
        genesis = msgspec.structs.replace(genesis, restored_index=start)
    head = PieceHead(genesis, times[0], None, 0 if options.get("stopped") else 2 * MINUTE)
    return databases_in(listing, KEY)[name].with_heads({CHAIN: head})


P = database("p", 100, 200, wrote=150, kept_from=140)
Q = database("q", 10, 50, wrote=50)
COPY = {"source": P}
SUCCESSOR = {"source": P, "resumes": True}
EARLIER = SUCCESSOR | {"index": 120}
# The minutes and options of another database, what `restore` offers, and what `verify` checks.
CASES = {
    "a copy with a write was killed": (160, 170, COPY | {"wrote": 170}, "px", "p"),
    "a copy was only read": (105, 190, COPY, "p", "p"),
    "a copy has just stopped": (190, 201, COPY | {"index": 120, "stopped": True}, "p", "p"),
    "a copy runs": (160, 201, COPY | {"wrote": 201}, "px", "px"),
    "a copy runs with a clock ahead": (160, 200, COPY | {"wrote": 200, "skew": 60}, "px", "px"),
    "a copy runs with a clock behind": (160, 200, COPY | {"skew": -60}, "p", "p"),
    "a copy without a write was forgotten": (120, 300, COPY, "p", "p"),
    "a copy with one write was forgotten": (160, 300, COPY | {"wrote": 165}, "px", "px"),
    "a forgotten copy has a clock ahead": (160, 300, COPY | {"wrote": 300, "skew": 90}, "px", "x"),
    "a successor has a clock behind": (210, 400, SUCCESSOR | {"wrote": 400, "skew": -90}, "x", "x"),
    "all entries were restored": (210, 220, SUCCESSOR, "x", "x"),
    "all entries were restored before the last upload": (210, 220, COPY | {"wrote": 215}, "x", "x"),
    "an earlier time was restored": (210, 220, EARLIER, "px", "x"),
    "an earlier time is in use": (210, 220, EARLIER | {"wrote": 215}, "px", "x"),
    "a replacement has never held data": (210, 900, {"index": 2}, "p", "p"),
    "a replacement began empty": (210, 900, {"index": 2, "wrote": 900}, "px", "px"),
    "a stray server before the window": (110, 120, {"wrote": 120}, "px", "p"),
    "a stray server had data and no writes": (110, 120, {}, "px", "p"),
    "an unrelated server runs": (110, 199, {}, "px", "px"),
    "an older unrelated server goes on": (10, 230, {"wrote": 230}, "px", "px"),
    "an older unrelated server has long gone on": (10, 400, {"wrote": 400}, "px", "x"),
    "the source of a restored server is gone": (190, 230, {"source": Q}, "px", "px"),
    "a copy in long use was lost": (105, 190, COPY | {"wrote": 190}, "px", "px"),
    "it has become a cluster": (210, 220, {"directory": "p"}, "x", "x"),
    "an old copy has become a cluster": (210, 220, {"directory": "p", "index": 120}, "px", "x"),
}


def by_name(*databases):
    return {each.name: each for each in databases}


@pytest.mark.parametrize("case", CASES)
def test_a_database_is_taken_only_if_it_has_all_writes_of_the_other(case) -> None:
    first, last, options, restored, verified = CASES[case]
    both = {"p": P, "x": database("x", first, last, **options)}
    assert candidates(by_name(*both.values())) == [both[letter].name for letter in restored]
    assert in_use(by_name(*both.values())) == [both[letter].name for letter in verified]


def test_a_staging_copy_does_not_hide_from_verify_that_the_backup_of_production_has_ended() -> None:
    production = database("p", 100, 300, wrote=300)
    databases = by_name(production, database("x", 120, 330, wrote=330, source=production))
    assert candidates(databases) == in_use(databases) == list(databases)


def test_the_last_of_several_restores_has_the_writes_of_all() -> None:
    first = database("1", 210, 220, **SUCCESSOR)
    second = database("2", 230, 240, wrote=240, source=first, resumes=True)
    look = database("3", 252, 254, **SUCCESSOR)
    assert candidates(by_name(P, first, second, look)) == [second.name]
    again = database("4", 250, 260, wrote=260, **SUCCESSOR)
    assert candidates(by_name(P, first, second, look, again)) == [second.name, again.name]


def test_a_drill_does_not_replace_production_by_becoming_another_database() -> None:
    drill = database("x", 140, 220, wrote=220, **COPY)
    grown = database("y", 230, 400, wrote=400, directory="x")
    assert candidates(by_name(P, drill, grown)) == [P.name, grown.name]


def test_a_clock_ahead_does_not_date_a_copied_directory_after_the_end_of_its_source() -> None:
    drill = database("x", 160, 300, wrote=300, skew=90)
    genesis = Genesis("x", 150, {}, ancestry=Ancestry(made_ms=249 * MINUTE, sources={"p": 150}))
    head = msgspec.structs.replace(drill.heads[CHAIN], genesis=genesis)
    assert candidates(by_name(P, drill.with_heads({CHAIN: head}))) == [P.name, drill.name]


def test_the_file_times_of_a_store_that_was_copied_cause_no_doubt() -> None:
    source = database("p", 100, 200, wrote=200, stopped=True)
    successor = database("x", 210, 400, wrote=400, source=source)
    times = {"modified_ms": 500 * MINUTE, "first_modified_ms": 500 * MINUTE}
    databases = by_name(replace(source, **times), replace(successor, **times))
    assert candidates(databases) == [successor.name]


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
@pytest.mark.parametrize("trial_wrote", [0, 215])
def test_a_trial_that_goes_on_is_not_taken_instead_of_production(source, trial_wrote) -> None:
    trial = database("t", 210, 300, wrote=trial_wrote, **SUCCESSOR)
    parent = SUCCESSOR if source == "the lost database" else {"source": trial}
    production = database("r", 220, 240, wrote=240, **parent)
    is_in_doubt = trial_wrote or source == "the trial"
    expected = [trial.name, production.name] if is_in_doubt else [production.name]
    assert candidates(by_name(P, trial, production)) == expected
