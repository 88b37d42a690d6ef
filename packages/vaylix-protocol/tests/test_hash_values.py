"""The stored format of a hash."""

import pytest

from vaylix_protocol.hashes import decode_hash, encode_hash

STORED = b"\x82\xc4\x01b\xc4\x02\xff\x00\xc4\x00\xc4\x00"


def test_a_hash_keeps_its_stored_bytes_and_the_order_of_its_fields():
    fields = {b"b": b"\xff\x00", b"": b""}
    assert encode_hash(fields) == STORED
    assert list(decode_hash(STORED).items()) == list(fields.items())


@pytest.mark.parametrize(
    "value",
    [b"", b"\x80", b"text", STORED[:-1], STORED + b"\0", b"\x81\x01\x02", b"\xdf\xff\xff\xff\xff"],
)
def test_a_malformed_value_is_refused(value):
    with pytest.raises(ValueError, match="not a hash"):
        decode_hash(value)


def test_a_hash_without_fields_has_no_value():
    with pytest.raises(ValueError, match="at least one field"):
        encode_hash({})
