"""Databases and binary keys, and the stored keys that stand for them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from vaylix_resp._databases import client_key, database_of, stored_key

PIECES = [b"@db", b"1", b"0", b"/", b"\\", b"udc", b"ac", b"40", b"!", b"\xe2", b"\x90", b"\x9b"]
PIECES += ["␛".encode(), "é".encode(), b"\xc3", b"\xed\xb2\xac", b"\xff", b"@db1/", b"@db15/"]
KEYS = st.lists(st.sampled_from(PIECES), max_size=6).map(b"".join) | st.binary()


@pytest.mark.parametrize(
    ("database", "key", "stored"),
    [
        (0, b"", ""),
        (0, "café:\\udc80 \\xff".encode(), "café:\\udc80 \\xff"),
        (0, b"@db0/a", "@db0/a"),
        (0, b"@db01/a", "@db01/a"),
        (0, b"@db16/a", "@db16/a"),
        (0, b"@db1", "@db1"),
        (0, b"@db1/a", "␛40db1/a"),
        (0, "␛ff".encode(), "␛e2␛90␛9bff"),
        (0, b"\xac\xed\x00\x05t\x00\x02id", "␛ac␛ed\x00\x05t\x00\x02id"),
        (0, b"\xed\xb2\xac", "␛ed␛b2␛ac"),
        (1, b"a", "@db1/a"),
        (15, b"@db1/\xc3\xa9\xc3", "@db15/@db1/é␛c3"),
    ],
)
def test_stored_keys_never_change(database, key, stored):
    assert stored_key(database, key) == stored.encode()


@given(st.integers(0, 15), KEYS)
def test_a_stored_key_is_text_that_tells_its_database_and_key(database, key):
    stored = stored_key(database, key).decode().encode()
    assert (database_of(stored), client_key(stored)) == (database, key)


@pytest.mark.parametrize("stored", ["␛", "␛41", "␛FF", "␛c3␛a9", "@db1/␛40db2/"])
def test_a_stored_key_with_a_needless_or_broken_escape_stands_for_no_key(stored):
    assert client_key(stored.encode()) is None
