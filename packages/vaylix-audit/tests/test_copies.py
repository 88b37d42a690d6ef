"""Reading lines for a log collector, and verifying its copy."""

import random

import pytest

from vaylix_audit import (
    GENESIS_HASH,
    AuditEvent,
    EventTemplate,
    chain_occurrences,
    read_lines,
    verify_copy,
)

HEADERS = [b"", b"<86>1 - host vaylix ID audit - ", b"Jan  1 host vaylix[ID] ", b"h vaylix[ID]: "]


def log_of(users, header=b""):
    events = [AuditEvent(event_type="auth", timestamp_ms=0, username=user) for user in users]
    occurrences = [(EventTemplate(event), 0, bytes(16), 0) for event in events]
    lines = chain_occurrences(occurrences, 0, GENESIS_HASH)[0].splitlines()
    return [header + line for line in lines]


@pytest.mark.parametrize("header", HEADERS)
def test_repeats_disorder_torn_lines_and_other_logs_are_no_problem(header):
    one, two = log_of("abcdë", header), log_of("xyz", header.replace(b"ID", b"other"))
    lines = [*one[1:], *two, *two, one[2][:200], one[3][:200] + one[0], b"other text\xff", b""]
    random.Random(1).shuffle(lines)
    found = {(chain.log_id, chain.first, chain.last, chain.problem) for chain in verify_copy(lines)}
    assert found == {("ID" * bool(header), 1, 5, None), ("other" * bool(header), 1, 3, None)}


@pytest.mark.parametrize("header", HEADERS[:2])
def test_each_kind_of_damage_is_named(header):
    lines, rehashed = log_of("abcde", header), log_of("abX", header)[2]
    changed = lines[2].replace(b'"c"', b'"X"')
    for copy, problem in (
        (lines[2:], None),
        ([lines[0], *lines[3:]], "records 2 to 3 are missing"),
        ([*lines, changed], "record 3 was changed"),
        ([*lines, rehashed], "there are two different records 3"),
        ([*lines[:2], rehashed, *lines[3:]], "record 4 does not continue record 3"),
    ):
        assert next(filter(None, (chain.problem for chain in verify_copy(copy))), None) == problem


def test_the_report_on_a_broken_log_is_bounded():
    assert len(verify_copy(log_of("a" * 2010)[::2])) == 1000


def test_lines_come_in_bounded_batches_and_skip_lost_records(tmp_path):
    lines, log = log_of("a" * 1000), tmp_path / "audit.log"
    (tmp_path / "audit-000000000010.log").write_bytes(b"\n".join([*lines[2:8], b"damaged\n"]))
    log.write_bytes(b"\n".join(lines[10:]))
    assert read_lines(log, after=0, last=1000) == (3, lines[2:8])
    first, batch = read_lines(log, after=8, last=1000)
    assert (first, batch) == (11, lines[10 : 10 + len(batch)])
    assert sum(map(len, batch[:-1])) < 256 * 1024 <= sum(map(len, batch))
    assert read_lines(log, after=900, last=902) == (901, lines[900:902])
    assert read_lines(log, after=998, last=1000) == (999, lines[998:999]), "the last is not ended"


@pytest.mark.parametrize("end", [b"\n", b"\r\n", b"#012\n", b"\\n\n"])
def test_a_collector_may_keep_or_escape_the_newline_of_a_message(end):
    (chain,) = verify_copy([line + end for line in log_of("abc", HEADERS[1])])
    assert (chain.first, chain.last, chain.problem) == (1, 3, None)
