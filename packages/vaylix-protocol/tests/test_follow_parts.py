"""The parts of FOLLOW have the bytes that the reference gives, and bad ones are errors."""

import struct
import zlib

import pytest

import vaylix_protocol as vtp
from vaylix_protocol import follow
from vaylix_protocol.follow import Cursor, Part, RecordType

ITEM = vtp.Item(b"k", b"v", 7, 9)
RECORDS = [
    (follow.head_record(7, 8), b"\0" + struct.pack(">QQ", 7, 8), (7, 8)),
    (
        follow.change_record(RecordType.PUT, ITEM),
        b"\1\0\1k\1\0\0\0\1v" + struct.pack(">QQ", 7, 9),
        ITEM,
    ),
    (follow.RESET_RECORD, b"\5", None),
    (follow.current_record(Cursor(1, 2, 3)), b"\6" + struct.pack(">QQQ", 1, 2, 3), Cursor(1, 2, 3)),
    (
        follow.refused_record(vtp.ErrorReply("c", "n", "m")),
        b"\7\0\1c\0\1n\0\0\0\1m",
        vtp.ErrorReply("c", "n", "m"),
    ),
]


@pytest.mark.parametrize(("encoded", "expected", "content"), RECORDS)
def test_a_record_has_its_bytes_and_no_shorter_form(encoded, expected, content):
    assert encoded == expected
    assert list(follow.read_records(encoded)) == [(expected[0], content)]
    for size in range(1, len(encoded)):
        with pytest.raises(vtp.RemoteProtocolError):
            list(follow.read_records(encoded[:size]))


def test_an_unknown_record_is_an_error():
    with pytest.raises(vtp.RemoteProtocolError):
        list(follow.read_records(b"\x08"))


@pytest.mark.parametrize("size", [0, 1, 7, 8, 14])
def test_data_are_cut_into_parts_of_which_one_is_the_last(size):
    frames, parts = follow.part_frames(b"x" * size, 5, 10), []
    while frames:
        length, checksum = struct.unpack(">6xII", frames[:14])
        body, frames = frames[14 : 14 + length], frames[14 + length :]
        assert (body[:17], zlib.crc32(body)) == (b"\xff" * 16 + b"\3", checksum)
        parts.append(follow.decode_part(body))
    full = [Part(5, is_last=False, data=b"x" * 7)] * (size > 7)
    assert parts == [*full, Part(5, is_last=True, data=b"x" * (size - 7 * len(full)))]
