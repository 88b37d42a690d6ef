"""Times and durations as people type them."""

import re
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from vaylix_protocol.times import parse_duration, parse_time, time_text

NOW_MS = 1_800_000_000_000


@pytest.fixture
def in_berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "duration_ms"),
    [("250ms", 250), ("1.5 s", 1500), ("1h30m", 5_400_000), ("1d 2min", 86_520_000), ("0s", 0)],
)
def test_a_duration_is_the_sum_of_its_parts(text, duration_ms):
    assert parse_duration(text) == duration_ms
    assert parse_time(f"{text} ago", NOW_MS) == NOW_MS - duration_ms


@pytest.mark.parametrize("text", ["", "5", "1M", "-1s", "1h30", "0.5ms", "9" * 5000 + "s"])
def test_other_text_is_no_duration(text):
    assert parse_duration(text) is None


@pytest.mark.usefixtures("in_berlin")
def test_a_time_without_an_offset_is_local_and_the_caller_is_told():
    told = []
    time_ms = parse_time("2027-01-05T09:00Z", NOW_MS, told.append)
    assert told == []
    assert parse_time("2027-01-05 10:00", NOW_MS, told.append) == time_ms
    assert told[0].endswith("time zone of this machine, CET: 2027-01-05T09:00:00.000Z")


@pytest.mark.usefixtures("in_berlin")
@pytest.mark.parametrize("text", ["2026-10-25 02:30", "2026-03-29 02:30"])
def test_a_local_time_that_the_clocks_repeat_or_skip_is_refused_with_both_readings(text):
    with pytest.raises(ValueError, match="is ambiguous") as caught:
        parse_time(text, NOW_MS)
    readings = re.findall(r"\S+T\S+", str(caught.value))
    early, late = (parse_time(each, NOW_MS) for each in readings)
    assert early == parse_time(f"{text}+02:00", NOW_MS)
    assert late == parse_time(f"{text}+01:00", NOW_MS)


@pytest.mark.parametrize(
    "text", ["1h", " ago", "05.01.2027", "2027-01-05+01:00", "1801011200000", "0001-01-01T00+01:00"]
)
def test_other_text_is_no_time(text):
    with pytest.raises(ValueError, match=r"is not a time|not within the years"):
        parse_time(text, NOW_MS)


@pytest.mark.parametrize("time", ["10.30", "10,30", "10:30.5", "1030.5", "10:30+01.5"])
def test_only_seconds_have_a_fraction(time):
    with pytest.raises(ValueError, match="is not a time"):
        parse_time(f"2027-01-05 {time}", NOW_MS)
    assert parse_time("19700101T000001,5Z", NOW_MS) == 1500


@given(st.integers(0, 253_402_300_799_999))
def test_a_written_time_is_read_back_to_the_millisecond(time_ms):
    assert parse_time(time_text(time_ms), NOW_MS) == time_ms
