"""The time before a deletion of many keys, in logs whose times the test chooses."""

from __future__ import annotations

import re

import pytest

from support.backup_site import back_up
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.undo.deletions import (
    LOOKBACK_MS,
    OWN_PAUSE_MS,
    WIDER_PAUSE_MS,
)
from vaylix_server.backups.continuous.undo.key_history import BRIEF_MS
from vaylix_storage import commands as c

pytestmark = pytest.mark.medium

# When the mistake begins, in ms since the first write.
BEGIN = 90_000
KEYS = [b"app/config/%d" % number for number in range(60)]


def deleting(keys, size, step_ms, first_ms=BEGIN):
    pages = [tuple(keys[start : start + size]) for start in range(0, len(keys), size)]
    return [(first_ms + number * step_ms, c.Del(page)) for number, page in enumerate(pages)]


def each_20_ms(make):
    return [(at, make(at)) for at in range(BEGIN - 4005, BEGIN + 2000, 20)]


def named_time(site, key: bytes) -> str:
    return site.tool("history", key.decode()).stdout.split()[-1]


JOBS = [b"app/jobs/%d" % at for at in range(BEGIN - 8005, BEGIN + 2000, 20)]
DELETIONS = {
    "pages": deleting(KEYS, 20, 3),
    "a failover between pages": deleting(KEYS, 20, OWN_PAUSE_MS),
    "a loop": deleting(KEYS, 1, 1),
    "a loop that sleeps": deleting(KEYS, 1, 3000),
    "transactions": [(at, c.Exec((c.GetDel(each.keys[0]),))) for at, each in deleting(KEYS, 1, 5)],
    "expiries of 0": [(at, c.Expire(each.keys[0], 0)) for at, each in deleting(KEYS, 1, 5)],
}
OTHERS = {
    "a writer of many keys": [
        (at, c.MSet(tuple((b"app/new/%d/%d" % (at, n), b"") for n in range(30))))
        for at in range(BEGIN - 5, BEGIN + 70)
    ],
    "a writer of the prefix": each_20_ms(lambda at: c.Set(b"app/config/new%d" % at, b"")),
    "a counter": [(at, c.Incr(b"app/config/hits")) for at in range(BEGIN - 50, BEGIN + 70)],
    "a lock": each_20_ms(lambda at: c.Del((b"app/l",)) if at // 20 % 2 else c.Set(b"app/l", b"")),
    "a queue with a backlog": [
        *each_20_ms(lambda at: c.Set(b"app/jobs/%d" % at, b"")),
        *[
            (at + 10, each)
            for at, each in each_20_ms(lambda at: c.Del((b"app/jobs/%d" % (at - 4000),)))
        ],
    ],
    "an earlier delete": [(BEGIN - 1500, c.Del((JOBS[0],)))],
    "an earlier cleanup": deleting(JOBS[:100], 50, 1, BEGIN - WIDER_PAUSE_MS - 2),
    "keys that expire": [
        (BEGIN - 2000, c.Expire(key, 1000 + 9 * n)) for n, key in enumerate(JOBS[:200])
    ],
}


@pytest.mark.parametrize("kind", DELETIONS)
async def test_each_key_names_the_time_before_the_deletion_and_later_times_warn(site, kind) -> None:
    zero_ms = await back_up(site, KEYS, *DELETIONS[kind])
    before, end_ms = time_text(zero_ms + BEGIN - 1), zero_ms + DELETIONS[kind][-1][0]
    assert {named_time(site, key) for key in (KEYS[0], KEYS[30], KEYS[-1])} == {before}
    for time in (before, time_text(zero_ms + BEGIN), time_text(end_ms - 1), time_text(end_ms)):
        said = site.tool("export", "--prefix=app/", "--to-time", time).stderr
        is_within = before < time < time_text(end_ms)
        assert (f"the state before is --to-time {before}" in said) == is_within


@pytest.mark.parametrize("other", OTHERS)
async def test_other_writers_neither_hide_a_deletion_nor_move_its_time(site, other) -> None:
    last_write = BEGIN - 200, c.Set(KEYS[40], b"last")
    await back_up(site, KEYS + JOBS[:200], last_write, *DELETIONS["a loop"], *OTHERS[other])
    exported = site.exported("--to-time", named_time(site, KEYS[-1]))
    assert exported.keys() >= {key.decode() for key in KEYS}
    assert exported[KEYS[40].decode()] == "last"


async def test_a_deletion_is_found_from_a_key_that_is_unlike_the_others(site) -> None:
    keys = [*(b"app/user:%d" % number for number in range(59)), b"app/mail/host"]
    writer = [(at, c.Set(b"new%d" % at, b"")) for at in range(BEGIN, BEGIN + 60)]
    zero_ms = await back_up(site, keys, *deleting(keys, 1, 1), *writer)
    assert named_time(site, keys[-1]) == time_text(zero_ms + BEGIN - 1)


@pytest.mark.parametrize("key", [b"config/mode", b"mode"])
async def test_a_fall_of_unrelated_keys_does_not_move_the_time(site, key) -> None:
    others, job = cleanup(5)
    zero_ms = await back_up(site, [key, *others], *job, (BEGIN, c.Del((key,))))
    assert named_time(site, key) == time_text(zero_ms + BEGIN - 1)
    assert "--deleted-since" in site.tool("history", key.decode()).stderr


# What precedes the deletion of the last key at `BEGIN`, and the first time that belongs to that.
EARLIER = {
    "a long pause": (deleting(KEYS[:20], 20, 0, BEGIN - OWN_PAUSE_MS - 1), BEGIN),
    "a delete, and then the last write": (
        [(BEGIN - 20, c.Del((KEYS[0],))), (BEGIN - 10, c.Set(KEYS[-1], b"last"))],
        BEGIN,
    ),
    "a delete before a much larger one": (
        [(BEGIN - 3000, c.Del((KEYS[0],))), *deleting(KEYS[1:31], 30, 0, BEGIN - 5)],
        BEGIN - 5,
    ),
    "a write in the middle": (
        [*deleting(KEYS[:20], 20, 0, BEGIN - 20), (BEGIN - 10, c.Set(KEYS[-1], b"last"))],
        BEGIN - 20,
    ),
    "a deletion that was undone": (
        [*deleting(KEYS, 60, 0, BEGIN - 20), *((BEGIN - 10, c.Set(key, b"")) for key in KEYS)],
        BEGIN,
    ),
    "a clear": ([(BEGIN - 20, c.Clear()), (BEGIN - 10, c.Set(KEYS[-1], b"last"))], BEGIN),
}


@pytest.mark.parametrize("earlier", EARLIER)
async def test_which_earlier_deletes_belong_to_a_deletion(site, earlier) -> None:
    events, first_ms = EARLIER[earlier]
    zero_ms = await back_up(site, KEYS, *events, (BEGIN, c.Del((KEYS[-1],))))
    assert named_time(site, KEYS[-1]) == time_text(zero_ms + first_ms - 1)


def cleanup(seconds: int):
    """Return other keys, and a job that deletes 20 of them a second until `BEGIN` has passed."""
    keys = [b"app/tmp/%d" % number for number in range(20 * seconds + 20)]
    return keys, deleting(keys, 1, 50, BEGIN - 1000 * seconds - 7)


# For how many seconds a cleanup has run, the mistake, and the key that was written meanwhile.
BESIDE_A_CLEANUP = {
    "pages": (5, DELETIONS["pages"], KEYS[40]),
    "a loop, and the key was written": (5, DELETIONS["a loop"], KEYS[-1]),
    "a loop, late in the cleanup": (BRIEF_MS // 1000, DELETIONS["a loop"], KEYS[40]),
}


@pytest.mark.parametrize("case", BESIDE_A_CLEANUP)
async def test_a_cleanup_of_other_keys_leads_to_no_outdated_value(site, case) -> None:
    seconds, mistake, written = BESIDE_A_CLEANUP[case]
    others, job = cleanup(seconds)
    await back_up(site, KEYS + others, *job, (BEGIN - 200, c.Set(written, b"last")), *mistake)
    exported = site.exported("--prefix=app/config/", "--to-time", named_time(site, KEYS[-1]))
    assert (len(exported), exported[written.decode()]) == (len(KEYS), "last")


async def test_the_note_on_an_early_time_leads_to_the_last_values(site) -> None:
    others, job = cleanup(5)
    last_write = BEGIN - 200, c.Set(KEYS[40], b"last")
    await back_up(site, KEYS + others, *job, last_write, *DELETIONS["a loop"])
    done = site.tool("history", KEYS[-1].decode())
    # Scripts parse this line.
    assert re.fullmatch(
        r"\S+ deleted; the state before is --to-time \S+", done.stdout.split("\n")[-2]
    )
    assert "began 5.066 s earlier" in done.stderr
    assert "lacks later writes" in done.stderr
    warning = site.tool(
        "export", "--prefix=app/config/", "--to-time", done.stderr.split()[-1]
    ).stderr
    exported = site.exported(
        "--prefix=app/config/", re.search(r"--to-time \S+", warning)[0].replace(" ", "=")
    )
    assert (len(exported), exported[KEYS[40].decode()]) == (len(KEYS), "last")


async def test_a_key_that_was_created_late_in_a_slow_purge_is_in_the_named_state(site) -> None:
    key = b"app/config/77"
    purge = deleting(KEYS[:30], 1, 3000, BEGIN - 80_000)
    await back_up(site, KEYS, *purge, (BEGIN - 200, c.Set(key, b"new")), (BEGIN, c.Del((key,))))
    assert site.exported("--to-time", named_time(site, key))[key.decode()] == "new"


async def test_a_restore_warns_too_and_an_export_of_other_keys_does_not(site) -> None:
    zero_ms = await back_up(site, [*KEYS, b"k"], *DELETIONS["pages"])
    middle = "--to-time", time_text(zero_ms + BEGIN)
    for done in (site.restore(*middle), site.tool("export", *middle)):
        assert "middle of a deletion, which had removed 20 keys" in done.stderr
    assert "keys=41" in site.restore(*middle).stdout
    assert "warning" not in site.tool("export", "--prefix=k", *middle).stderr


async def test_the_warnings_lead_to_the_begin_of_a_deletion_that_took_hours(site) -> None:
    keys = [b"key%d" % number for number in range(2 * LOOKBACK_MS // OWN_PAUSE_MS)]
    zero_ms = await back_up(site, keys, *deleting(keys, 1, OWN_PAUSE_MS))
    times = [time_text(zero_ms + BEGIN + 3 * LOOKBACK_MS // 2)]
    while "warning" in (said := site.tool("export", "--prefix=key", "--to-time", times[-1]).stderr):
        times.append(said.split("--to-time ")[1].split()[0])
    assert times[2:] == [named_time(site, keys[-1])] == [time_text(zero_ms + BEGIN - 1)]
