"""The stored format of a hash."""

import msgspec
import pytest

from vaylix_protocol.hashes import Hash, checked_pages, decode_hash, encode_hash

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


def paged(starts, *pages):
    return msgspec.msgpack.encode([starts, [msgspec.msgpack.encode(page) for page in pages]])


def test_a_field_lies_in_the_page_of_its_checksum():
    a, b, start_of_a = {b"a": b"1"}, {b"b": b"2"}, 0xE8B7BE43
    value = paged([0, start_of_a], b, a)
    assert decode_hash(value) == a | b
    for malformed in (
        paged([0, start_of_a + 1], b, a),
        paged([1, start_of_a], b, a),
        paged([0, start_of_a], b, {}),
        paged([0], b, a),
        paged([]),
        b"\x82" + b"\xc4\x00" * 4,
    ):
        with pytest.raises(ValueError, match="not a hash"):
            decode_hash(malformed)


def test_a_large_hash_and_its_compactions_have_the_same_fields():
    # The last two have the same CRC-32.
    names = [*(b"%d" % number for number in range(600)), b"plumless", b"buckeroo"]
    fields = {name: name * 2 for name in names}
    values = [value := encode_hash(fields), *Hash(value).compactions()]
    assert [len([*checked_pages(each)]) for each in values] == [10, 5, 3, 2, 1]
    assert [decode_hash(each) for each in values] == [fields] * len(values)
