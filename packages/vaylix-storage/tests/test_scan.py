"""SCAN: the promise that holds under writes, its bounds, and the pattern language."""

from __future__ import annotations

import random
import re
import time
from zlib import crc32

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from vaylix_storage import ExecResult, Keyspace, ScanPage
from vaylix_storage.commands import Clear, Del, Exec, Incr, Scan, Set, SetOptions
from vaylix_storage.keyspace import _scan
from vaylix_storage.keyspace._glob import Glob
from vaylix_storage.keyspace._position import position_of
from vaylix_storage.keyspace._scan import VISITS_MAX

NOW = 1_000_000


def keyspace_of(keys: list[bytes], ttl_ms: int | None = None) -> Keyspace:
    keyspace = Keyspace()
    options = None if ttl_ms is None else SetOptions(ttl_ms=ttl_ms)
    keyspace.apply([Set(key, b"v", options) for key in keys], NOW, want_results=False)
    return keyspace


def scan_all(
    keyspace: Keyspace, pattern: bytes | None = None, count: int | None = None, now_ms: int = NOW
) -> list[bytes]:
    found: list[bytes] = []
    cursor = 0
    while True:
        page = keyspace.scan(cursor, pattern, count, now_ms)
        if len(page.keys) <= 256 or cursor == page.cursor == 0:
            assert page.keys == sorted(page.keys)
        found += page.keys
        cursor = page.cursor
        if cursor == 0:
            return found


def colliding_keys(count: int) -> list[bytes]:
    """Return keys with the same CRC-32, which all texts have that end in their own CRC-32."""
    prefixes = (b"%08d" % number for number in range(count))
    keys = [prefix + crc32(prefix).to_bytes(4, "little") for prefix in prefixes]
    assert len({crc32(key) for key in keys}) == 1
    return keys


CROWD = colliding_keys(2500)


@pytest.mark.parametrize("count", [None, 0, 1, 3, 10, 1000, 100_000])
def test_a_scan_returns_every_key_once(count: int | None) -> None:
    keys = [b"key:%d" % number for number in range(700)]
    found = scan_all(keyspace_of(keys), count=count)
    assert sorted(found) == sorted(keys)


def test_pages_hold_what_was_asked_for() -> None:
    keyspace = keyspace_of([b"key:%d" % number for number in range(700)])
    assert len(keyspace.scan(0, None, None, NOW).keys) == 10
    assert len(keyspace.scan(0, None, 0, NOW).keys) == 1
    assert len(keyspace.scan(0, None, 25, NOW).keys) == 25


def test_long_keys_make_short_pages() -> None:
    """A page has to fit into a frame, whatever the keys and the wish of the client."""
    keys = [b"%02d" % number + bytes(60_000) for number in range(100)]
    keyspace, cursor, found = keyspace_of(keys), 0, set[bytes]()
    while True:
        page = keyspace.scan(cursor, None, 65_535, NOW)
        assert 0 < sum(map(len, page.keys)) < 1.2 * 2**20
        found.update(page.keys)
        cursor = page.cursor
        if cursor == 0:
            break
    assert found == set(keys)


def test_the_last_page_ends_the_scan() -> None:
    keyspace = keyspace_of([b"a", b"b"])
    assert keyspace.scan(0, None, 2, NOW).cursor == 0
    assert keyspace.scan(2**64 - 1, None, 10, NOW).keys == []
    assert keyspace.scan(2**64 - 1, None, 10, NOW).cursor == 0
    assert keyspace.scan(2**70, None, 10, NOW).cursor == 0
    assert Keyspace().scan(0, None, 10, NOW).cursor == 0


@settings(max_examples=60, deadline=None)
@given(
    stable=st.sets(st.binary(max_size=6), max_size=60),
    fleeting=st.sets(st.binary(max_size=6), max_size=60),
    seed=st.integers(0, 1000),
    count=st.integers(0, 9),
)
def test_keys_that_stay_are_returned_once_whatever_else_is_written(
    stable: set[bytes], fleeting: set[bytes], seed: int, count: int
) -> None:
    fleeting -= stable
    keyspace = keyspace_of(sorted(stable))
    chance = random.Random(seed)
    found: list[bytes] = []
    cursor = 0
    while True:
        changes = [
            Set(key, b"x") if chance.random() < 0.5 else Del((key,))
            for key in sorted(fleeting)
            if chance.random() < 0.3
        ]
        keyspace.apply(changes, NOW, want_results=False)
        page = keyspace.scan(cursor, None, count, NOW)
        found += page.keys
        cursor = page.cursor
        if cursor == 0:
            break
    assert sorted(key for key in found if key in stable) == sorted(stable)
    assert set(found) <= stable | fleeting


def test_a_cursor_means_the_same_on_another_node() -> None:
    keys = [b"key:%d" % number for number in range(300)]
    one, other = keyspace_of(keys), keyspace_of(keys[::-1])
    cursor = 0
    while True:
        page = one.scan(cursor, None, 7, NOW)
        assert other.scan(cursor, None, 7, NOW) == page
        cursor = page.cursor
        if cursor == 0:
            break


def test_keys_with_equal_crc_are_paged_too() -> None:
    keys = colliding_keys(300)
    keyspace = keyspace_of(keys)
    assert len(keyspace.scan(0, None, 10, NOW).keys) == 10
    found = scan_all(keyspace, count=7)
    assert sorted(found) == sorted(keys)


@pytest.mark.medium
def test_clients_that_hold_cursors_as_doubles_miss_no_key() -> None:
    chance = random.Random(1)
    keys = {chance.randbytes(16) for _ in range(300_000)}
    keyspace = Keyspace()
    keyspace.set_all(list(keys), [b""] * len(keys), NOW)
    found: list[bytes] = []
    cursor = 0
    while True:
        page = keyspace.scan(int(float(cursor)), None, 100, NOW)
        found += page.keys
        cursor = page.cursor
        assert cursor < 2**53
        if cursor == 0:
            break
    assert len(found) == len(keys)
    assert set(found) == keys


def test_a_scan_that_an_older_release_began_goes_on() -> None:
    """Its cursors were the CRC-32 of the next key, then 32 bits, most often 0."""
    keys = [b"key:%d" % number for number in range(1000)]
    keyspace = keyspace_of(keys)
    for cursor in sorted(crc32(key) for key in keys)[::100]:
        expected = sorted(key for key in keys if crc32(key) >= cursor)
        for lower in (0, 12346):
            page = keyspace.scan(cursor << 32 | lower, None, 1000, NOW)
            assert sorted(page.keys) == expected


def test_the_order_of_a_crowded_shard_is_kept_and_not_made_for_each_page() -> None:
    keyspace = keyspace_of(CROWD)
    hashed: list[bytes] = []

    def note(key: bytes) -> int:
        hashed.append(key)
        return 0

    with pytest.MonkeyPatch.context() as patch:
        for name in ("crc32", "position_of"):
            patch.setattr(f"vaylix_storage.keyspace._scan.{name}", note)
        assert sorted(scan_all(keyspace, count=1000)) == sorted(CROWD)
    assert not hashed


def test_a_transaction_of_scans_sorts_no_more_than_one_scan() -> None:
    """Equal CRCs in many shards, none of them crowded, are the dearest names there are."""
    keyspace = keyspace_of(colliding_keys(1000))
    scans = (Scan(0, None, 1),) * 1000
    (result,) = keyspace.apply([Exec(scans)], NOW, want_results=True)
    assert isinstance(result, ExecResult)
    pages = [page for page in result.results if isinstance(page, ScanPage)]
    assert [len(page.keys) for page in pages] == [1] * 5 + [0] * 995


@pytest.mark.medium
@settings(max_examples=10, deadline=None)
@given(seed=st.integers(0, 1000))
def test_a_crowded_shard_stays_in_order_whatever_is_written(seed: int) -> None:
    chance = random.Random(seed)
    keyspace, keys = keyspace_of(CROWD), set(CROWD)
    for _ in range(6):
        some = chance.sample(CROWD, 700)
        failing = (Set(b"x", b"text"), Incr(b"x"))
        match chance.randrange(6):
            case 0:
                keyspace.apply([Del(tuple(some))], NOW, want_results=False)
                keys -= set(some)
            case 1:
                keyspace.set_all(some, [b"w"] * len(some), NOW)
                keys |= set(some)
            case 2:
                keyspace.apply([Exec((Clear(), *failing))], NOW, want_results=False)
            case 3:
                keyspace.apply([Exec((Del(tuple(some)), *failing))], NOW, want_results=False)
            case 4:
                keyspace.apply([Clear()], NOW, want_results=False)
                keys.clear()
            case 5:
                dying = [Set(key, b"", SetOptions(ttl_ms=1)) for key in some]
                keyspace.apply(dying, NOW - 1, want_results=False)
                keyspace.expire_step(NOW, 10**6)
                keys -= set(some)
        assert sorted(scan_all(keyspace, count=500)) == sorted(keys)


def test_keys_with_equal_crc_may_go_during_a_scan() -> None:
    """When all but one of them are gone, the cursor in their midst still means the same."""
    keys = colliding_keys(40)
    keyspace = keyspace_of(keys)
    page = keyspace.scan(0, None, 5, NOW)
    rest = [key for key in keys if key not in page.keys]
    keyspace.apply([Del(tuple(page.keys + rest[1:]))], NOW, want_results=False)
    assert keyspace.scan(page.cursor, None, 5, NOW).keys == rest[:1]


def test_dead_keys_are_passed_over() -> None:
    keyspace = keyspace_of([b"dead%d" % number for number in range(50)], ttl_ms=5)
    keyspace.apply([Set(b"alive", b"v")], NOW, want_results=False)
    assert len(scan_all(keyspace)) == 51
    assert scan_all(keyspace, now_ms=NOW + 5) == [b"alive"]


def test_keys_without_the_prefix_of_the_pattern_cost_less_than_a_visit() -> None:
    keyspace = keyspace_of([b"key:%d" % number for number in range(16 * VISITS_MAX)] + [b"other"])
    cursor, calls, found = 0, 0, []
    while cursor or not calls:
        page = keyspace.scan(cursor, b"o*", 10, NOW)
        cursor, calls, found = page.cursor, calls + 1, found + page.keys
    assert found == [b"other"]
    assert 2 <= calls <= 4


def test_a_call_visits_a_bounded_number_of_keys() -> None:
    keyspace = keyspace_of([b"key:%d" % number for number in range(3 * VISITS_MAX)])
    page = keyspace.scan(0, b"*key:", 10, NOW)
    assert page.keys == []
    assert page.cursor != 0
    page = keyspace.scan(0, None, 10**9, NOW)
    assert VISITS_MAX - 20 < len(page.keys) < VISITS_MAX + 10
    assert len(scan_all(keyspace, b"key:1*")) == sum(
        str(number).startswith("1") for number in range(3 * VISITS_MAX)
    )


def test_the_search_for_the_text_of_a_pattern_counts_towards_the_bound():
    keys = [b"%d" % number + bytes(8192) for number in range(2000)]
    page = keyspace_of(keys).scan(0, b"*nothing*", 10, NOW)
    assert page.keys == []
    assert page.cursor != 0


@pytest.mark.parametrize("pattern", [None, b"key:*", b"*:1*"])
def test_a_page_orders_only_the_shards_at_its_ends(monkeypatch, pattern):
    keys = [b"key:%d" % number for number in range(10_000)]
    keyspace, ordered = keyspace_of(keys), []
    monkeypatch.setattr(_scan, "crc32", lambda key: ordered.append(key) or crc32(key))
    found = scan_all(keyspace, pattern, 1000)
    assert sorted(found) == sorted(filter(Glob(pattern or b"*").matches, keys))
    assert len(ordered) < len(keys) // 20


def test_a_page_is_sorted_if_it_is_short_or_the_whole_scan():
    keys = sorted(b"key:%d" % number for number in range(3000))
    keyspace = keyspace_of(keys)
    assert keyspace.scan(0, None, 4000, NOW) == ScanPage(0, keys)
    assert sorted(scan_all(keyspace, count=256)) == keys


def test_a_long_page_ends_between_two_shards_and_a_short_one_has_its_count():
    keyspace = keyspace_of([b"key:%d" % number for number in range(20_000)])
    pages = [keyspace.scan(0, None, count, NOW) for count in range(1000, 1010)]
    assert all(980 < len(page.keys) <= 1010 for page in pages)
    assert {_scan.position_at(page.cursor) % 2**40 for page in pages} == {0}
    counts = range(1, 30)
    assert [len(keyspace.scan(0, None, count, NOW).keys) for count in counts] == list(counts)


def test_the_cursor_of_a_restricted_user_costs_one_position(monkeypatch):
    keys = sorted((b"key:%d" % number for number in range(10_000)), key=position_of)
    keyspace, hashed = keyspace_of(keys), []
    monkeypatch.setattr(_scan, "position_of", lambda key: hashed.append(key) or position_of(key))
    for behind in (0, 1):
        cursor = _scan.cursor_at(position_of(keys[50]) + behind)
        assert keyspace.scan(cursor, None, 200, NOW).keys == sorted(keys[50 + behind :][:200])
    assert hashed == [keys[50]] * 2


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("", [""], ["a"]),
        ("*", ["", "a", "ab"], []),
        ("a", ["a"], ["", "aa", "A"]),
        ("?", ["a", "ä", "😀"], ["", "ab"]),
        ("a*", ["a", "abc"], ["", "ba"]),
        ("*a", ["a", "cba"], ["ab"]),
        ("ab*ba", ["abba", "abxba"], ["aba"]),
        ("a*b*c", ["abc", "axbxc", "abcbc"], ["acb", "ab"]),
        ("**", ["", "x"], []),
        ("user:?:*", ["user:1:", "user:ä:x"], ["user::x", "user:12:x"]),
        ("*?", ["a", "ab"], [""]),
        ("?*?", ["ab", "abc"], ["a"]),
        ("*a?c*", ["abc", "xxaycz", "aacc"], ["ac", "abbc"]),
        ("[ab]", ["[ab]"], ["a"]),
        ("\\*", ["\\", "\\x"], ["*"]),
    ],
)
def test_patterns(pattern: str, matching: list[str], others: list[str]) -> None:
    glob = Glob(pattern.encode())
    assert [key for key in matching if not glob.matches(key.encode())] == []
    assert [key for key in others if glob.matches(key.encode())] == []


@pytest.mark.medium
@settings(max_examples=500, deadline=None)
@given(pattern=st.text("ab?*ä", max_size=8), key=st.text("abä?", max_size=10))
def test_patterns_mean_what_a_regular_expression_means(pattern: str, key: str) -> None:
    expression = "".join({"*": ".*", "?": "."}.get(part, re.escape(part)) for part in pattern)
    expected = re.fullmatch(expression, key, re.DOTALL) is not None
    assert Glob(pattern.encode()).matches(key.encode()) is expected
    assert scan_all(keyspace_of([key.encode()]), pattern.encode()) == [key.encode()] * expected


@pytest.mark.parametrize("pattern", [b"*a" * 500 + b"b", b"*" + b"?a" * 500 + b"b*", b"*?" * 500])
def test_hostile_patterns_take_bounded_time(pattern: bytes) -> None:
    glob = Glob(pattern)
    key = b"a" * 1024
    started = time.perf_counter()
    for _ in range(20):
        glob.matches(key)
    # About 1 ms each; a backtracking matcher would not end in a lifetime.
    assert time.perf_counter() - started < 5


def test_keys_that_are_not_utf_8_are_matched_too() -> None:
    assert Glob(b"a?c").matches(b"a\xffc")
    assert Glob(b"*\xff*").matches(b"a\xffc")
    assert scan_all(keyspace_of([b"\xc3", "ä".encode()]), b"\xc3*") == [b"\xc3"]


def test_all_scans_of_a_transaction_share_one_bound() -> None:
    keyspace = Keyspace()
    keys = [b"%d" % number for number in range(3 * VISITS_MAX)]
    keyspace.set_all(keys, [b""] * len(keys), NOW)
    seen: list[bytes] = []
    cursor, transactions = 0, 0
    while True:
        scans = (Scan(cursor, None, VISITS_MAX), Scan(cursor, b"*", VISITS_MAX))
        (result,) = keyspace.apply([Exec(scans)], NOW, want_results=True)
        assert isinstance(result, ExecResult)
        whole, rest = result.results
        assert isinstance(whole, ScanPage)
        assert isinstance(rest, ScanPage)
        assert len(whole.keys) > 0.9 * VISITS_MAX or whole.cursor == 0
        if transactions == 0:
            assert len(whole.keys) + len(rest.keys) <= VISITS_MAX, "they share the bound"
            following = keyspace.scan(rest.cursor, None, 100 - len(rest.keys), NOW).keys
            assert sorted(rest.keys + following) == keyspace.scan(0, None, 100, NOW).keys
        seen += whole.keys
        cursor, transactions = whole.cursor, transactions + 1
        if cursor == 0:
            break
    assert sorted(seen) == sorted(keys)
    assert transactions == 4


def test_a_scan_behind_a_transaction_has_a_bound_of_its_own() -> None:
    keyspace = Keyspace()
    keys = [b"%d" % number for number in range(VISITS_MAX)]
    keyspace.set_all(keys, [b""] * len(keys), NOW)
    whole = Scan(0, None, VISITS_MAX)
    results = keyspace.apply([Exec((whole,)), whole], NOW, want_results=True)
    assert isinstance(results[1], ScanPage)
    assert len(results[1].keys) > 0.9 * VISITS_MAX


def test_a_page_that_rights_have_made_short_is_sorted():
    page = keyspace_of([b"key:%d" % number for number in range(3000)]).scan(0, None, 1000, NOW)
    readable = [key for key in page.keys if key.endswith(b"7")]
    restricted = _scan.restricted_page(Scan(0, None, 1000), page, list(readable))
    assert restricted.keys == sorted(readable) != readable
