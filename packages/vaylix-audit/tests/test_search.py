"""A search returns each matching record once, and names what it could not read."""

from dataclasses import replace

import pytest

from vaylix_audit import (
    AuditEvent,
    AuditLog,
    AuditQuery,
    AuditStatus,
    HmacSigner,
    finished_logs,
    search_records,
)
from vaylix_audit._event import LINE_BYTES_MAX
from vaylix_audit.errors import FileSystemError

EVERYTHING = AuditQuery()


@pytest.fixture
def log(tmp_path):
    with AuditLog.open(tmp_path / "audit.log", signer=HmacSigner(bytes(32))) as log:
        yield log


def event(kind="key_change", opcode="SET", *, at=1, user="ann", status=AuditStatus.OK, **details):
    return AuditEvent(
        event_type=kind,
        opcode=opcode,
        timestamp_ms=at,
        username=user,
        status=status,
        details=details,
    )


def pages(log, query=EVERYTHING, cursor=None, **limits):
    while True:
        page = search_records(log.path, query, cursor=cursor, written=log.head.sequence, **limits)
        yield page
        if (cursor := page.cursor) is None:
            return


def numbers(pages):
    return [record.sequence for page in pages for record in page.records]


def found(log, **conditions):
    return numbers(pages(log, AuditQuery(**conditions)))


def skipped(log, **conditions):
    return [part for page in pages(log, AuditQuery(**conditions)) for part in page.skipped]


@pytest.mark.parametrize("key", ["a/b", "a\nb", "\x1b[2J", 'q"\\', "ключ", '"},"key":"'])
def test_a_text_is_found_whatever_its_escapes(log, key):
    log.append([event(key="other"), event(key=f"<{key}>"), event(key=key)])
    assert found(log, text=key) == [3, 2]
    assert found(log, text=key, is_key=True) == [3]


def test_hashes_field_names_and_escapes_are_no_hits(log):
    (record,) = log.append([event(key="a\nb")])
    for text in (record.event_hash[:8], "0000", "sha256", "username", "details", "nb", '","'):
        assert found(log, text=text) == []
    for text in ("ann", "SET", "key_change", "ok", "a"):
        assert found(log, text=text) == [1]


def test_a_search_for_a_key_finds_the_commands_that_change_all_keys(log):
    names = ("CLEAR", "FLUSHALL", "FLUSHDB", "RESTORE", "RESTORE_FROM")
    log.append([event("command", name) for name in names])
    log.append([event(key="CLEAR"), event(opcode="FLUSHDB", key="other")])
    log.append([event("command", "RESTORE_CHECK"), event("slow_command", "CLEAR")])
    assert found(log, text="config/mode", is_key=True) == [5, 4, 3, 2, 1]


def test_a_user_and_the_successful_logins_narrow_a_search(log):
    log.append(
        [
            event("auth", "AUTH"),
            event("auth", "AUTH", user=None, status=AuditStatus.ERROR, username="ann"),
            event("rbac_drop_user", "DROP_USER", user="root", target_user="ann"),
            event(user="anna", key="ann"),
            event("command", "CLEAR", user="bob"),
        ]
    )
    assert found(log, with_logins=False) == [5, 4, 3, 2]
    assert found(log, user="ann") == [3, 2, 1]
    assert found(log, user="ann", with_logins=False) == [3, 2]
    assert found(log, user="ann", text="DROP") == [3]


@pytest.mark.parametrize("count", [1, 2, 3, 7])
def test_rotations_between_the_pages_neither_repeat_nor_lose_a_record(log, count):
    for _ in range(3):
        if log.head.sequence:
            log.rotate()
        log.append([event()] * 3)
    seen = []
    for page in pages(log, count=count):
        seen += numbers([page])
        assert page.skipped == []
        log.append([event()])
        log.rotate()
    assert seen == [*range(9, 0, -1)]


def test_a_rotation_during_a_call_neither_repeats_nor_loses_a_record(log, monkeypatch):
    def rotate_and_list(path):
        log.rotate()
        return finished_logs(path)

    log.append([event()] * 2)
    log.rotate()
    log.append([event()] * 2)
    monkeypatch.setattr("vaylix_audit._search.finished_logs", rotate_and_list)
    assert found(log) == [4, 3, 2, 1]


def test_a_call_reads_and_returns_a_bounded_amount(log):
    log.append([event(key="first"), *[event(key="x" * 100_000)] * 30])
    without_hits = list(pages(log, AuditQuery(text="first"), read_bytes_max=1))
    assert max(len(page.searched) for page in without_hits) <= 3
    assert [n for page in without_hits for n in reversed(page.searched)] == [*range(31, 0, -1)]
    assert numbers(without_hits) == [1]
    assert [len(page.records) for page in pages(log)] == [11, 11, 9]
    pauses = []
    search_records(log.path, AuditQuery(text="first"), pause=lambda: pauses.append(None))
    assert len(pauses) >= log.path.stat().st_size // (256 * 1024)


def test_a_record_of_more_than_a_block_is_found(log):
    log.append([event(), event(key="x" * 300_000 + "end"), event()])
    assert found(log, text="end") == [2]
    assert skipped(log) == []


def test_a_search_ends_at_its_time_or_number(log):
    for at in (10, 20, 30, 40):
        log.append([event(at=at), event(at=at + 1)])
        log.rotate()
    (page,) = pages(log, AuditQuery(since_ms=31))
    assert (numbers([page]), page.searched, page.oldest_ms) == ([8, 7, 6], range(1, 9), 10)
    assert found(log, after=6) == [8, 7]
    assert found(log, after=8) == []


@pytest.mark.parametrize(("early_count", "expected"), [(999, [1]), (1000, [])])
def test_a_search_passes_fewer_than_1000_records_of_a_clock_that_was_behind(
    log, early_count, expected
):
    log.append([event(at=30, key="sought"), *[event(at=5)] * early_count, event(at=31)])
    assert found(log, text="sought", since_ms=20) == expected


@pytest.mark.parametrize("text", ["", "absent"])
@pytest.mark.parametrize(
    "damage",
    [
        lambda _: b"",
        lambda line: line[:100] + b"\n",
        lambda line: b"\xff" * len(line) + b"\n",
        lambda _: bytes(LINE_BYTES_MAX + 9) + b"\n",
    ],
    ids=["removed", "cut", "overwritten", "overlong"],
)
def test_a_damaged_line_is_reported_and_the_others_are_searched(log, damage, text):
    log.append([event()] * 3)
    first, second, third = log.path.read_bytes().splitlines(keepends=True)
    log.path.write_bytes(first + damage(second) + third)
    assert found(log, text=text) == ([] if text else [3, 1])
    assert skipped(log, text=text) == ["record 2, damaged or missing"]


def test_a_changed_record_is_reported_instead_of_returned(log):
    log.append([event(), event(user="eve"), event()])
    log.path.write_bytes(log.path.read_bytes().replace(b'"eve"', b'"bob"'))
    assert (found(log), skipped(log)) == ([3, 1], ["record 2, damaged or missing"])


def test_a_torn_last_line_is_reported(log):
    log.append([event()] * 2)
    log.path.write_bytes(log.path.read_bytes()[:-9])
    assert found(log) == [1]
    assert skipped(log) == ["record 2, damaged or missing"]


def test_a_line_that_is_being_written_and_a_rename_are_no_damage(log):
    log.append([event()] * 2)
    with log.path.open("ab") as file:
        file.write(b'{"audit_version":1,"sequence":3,')
    assert (found(log), skipped(log)) == ([2, 1], [])
    log.path.rename(log.path.with_name("audit-000000000002.log"))
    assert (found(log), skipped(log)) == ([2, 1], [])


@pytest.mark.parametrize("rotated_count", [0, 2])
def test_the_records_that_another_program_has_moved_away_are_reported(log, rotated_count):
    if rotated_count:
        log.append([event()] * rotated_count)
        log.rotate()
    log.append([event()] * 3)
    log.path.rename(log.path.with_name("audit.log.1"))
    log.path.touch()
    first, last = rotated_count + 1, rotated_count + 3
    assert skipped(log) == [f"records {first} to {last}, damaged or missing"]


def test_records_that_were_removed_before_a_follower_has_read_them_are_reported(log):
    log.append([event()] * 3)
    log.rotate().unlink()
    log.append([event()])
    assert (skipped(log), skipped(log, after=1)) == ([], ["records 2 to 3, damaged or missing"])


def test_pages_within_a_large_file_neither_repeat_nor_lose_a_record(log):
    log.append([event(key="x" * (70_000 if n % 50 == 0 else n)) for n in range(400)])
    assert numbers(pages(log, count=37)) == [*range(400, 0, -1)]


def test_the_reports_of_damage_in_a_page_are_bounded(log):
    log.append([event()] * 303)
    log.path.write_bytes(b"".join(log.path.read_bytes().splitlines(keepends=True)[::2]))
    assert [len(page.skipped) for page in pages(log, AuditQuery(text="absent"))] == [100, 51]


def test_missing_files_are_reported(log):
    for _ in range(3):
        log.append([event()] * 2)
        log.rotate()
    finished_logs(log.path)[1].unlink()
    log.path.unlink()
    log.path.mkdir()
    assert found(log) == [6, 5, 2, 1]
    assert skipped(log) == [
        "audit.log, which cannot be read: not a regular file",
        "records 3 to 4, damaged or missing",
    ]
    with pytest.raises(FileSystemError):
        search_records(log.path.parent / "absent" / "audit.log", EVERYTHING)


def test_a_search_continues_after_the_file_of_its_cursor_was_removed(log):
    for _ in range(3):
        log.append([event()] * 2)
        log.rotate()
    cursor = search_records(log.path, EVERYTHING, count=3).cursor
    finished_logs(log.path)[1].unlink()
    (page,) = pages(log, cursor=cursor)
    assert (numbers([page]), page.skipped) == ([2, 1], ["record 3, damaged or missing"])


@pytest.mark.parametrize("cursor", ["", "x", "0", "-1", "2.0", "9", "9" * 30])
def test_a_bad_cursor_is_refused(log, cursor):
    log.append([event()] * 3)
    with pytest.raises(ValueError, match="the cursor is not from a search"):
        next(pages(log, cursor=cursor))


def test_a_search_for_a_key_leaves_out_the_flushes_of_other_databases(log):
    log.append([event("command", "FLUSHDB", database=number) for number in ("0", "3")])
    # The record of an older release may be about any database.
    log.append([event("command", "FLUSHDB"), event("command", "FLUSHALL")])
    assert found(log, text="x", is_key=True) == [4, 3, 1]
    assert found(log, text="@db3/x", database=3) == [4, 3, 2]
    assert found(log, text="FLUSHDB") == found(log) == [4, 3, 2, 1]


def test_a_search_for_a_key_finds_the_count_of_omitted_clears(log):
    count = event("audit_events_suppressed", "RUNTIME")
    log.append([replace(count, details={"opcode": name}) for name in ("CLEAR", "BACKUP")])
    assert found(log, text="x") == [1]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("key=a/b", [2, 1]),
        ("key=b", []),
        ("port=a/b", []),
        ("ann SET key=a/b port=resp", [1]),
        ('key="a/b \\"c\\"\\n"', [2]),
        ('key="a/b d"', []),
        ("key=x=y", [3]),
        ("x=y", [3]),
        ("a/ resp", []),
        ('"', [2]),
        ("  ", []),
        ('key="\\ud800"', []),
    ],
)
def test_words_are_whole_values_or_the_beginnings_of_details(log, text, expected):
    log.append([event(key="a/b", port="resp"), event(key='a/b "c"\n'), event(key="x=y")])
    assert found(log, text=text) == expected


@pytest.mark.parametrize(
    "conditions", [{}, {"text": "x", "is_key": True}, {"user": "bob"}, {"with_logins": False}]
)
def test_the_holes_that_the_log_has_recorded_in_the_period_are_reported(log, conditions):
    refused = replace(event("cluster_remove", at=20, node_id="n5"), error_code="SRV-017")
    log.append([event("member_removed", at=5, node_id="n1"), event("audit_events_lost", count="1")])
    log.append([event("cluster_remove", at=20, node_id="n2"), refused])
    log.rotate()
    log.append([event("member_removed", at=20, node_id="n3")])
    log.append([event("audit_events_lost", at=20, count="7")])
    log.append([event(at=20, key='"event_type":"audit_events_lost"')])
    assert skipped(log, since_ms=10, **conditions) == [
        "7 of the events before record 6, dropped",
        "the log of n3 before its removal from the cluster",
        "the log of n2 before its removal from the cluster",
    ]
