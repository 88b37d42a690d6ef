"""Replies of equal content are compressed once, and each is still one ordinary zstd frame."""

import tracemalloc

import pytest
import zstandard

import vaylix_protocol as vtp
from vaylix_protocol._reply_cache import CACHE_BYTES_MAX, ReplyCache
from vaylix_protocol.testing import ConnectedPair


def text(size, number=0):
    return b"".join(b"%d:%d," % (number, each * each) for each in range(size // 4))[:size]


@pytest.mark.parametrize("size", [1024, 70_000, 300_000, 3_000_000])
def test_any_zstd_decoder_reads_a_repeated_reply_with_its_own_id(size):
    server, value = ConnectedPair().server, text(size)
    for request_id in (b"a" * 16, b"b" * 16):
        frame = server.send_reply(request_id, vtp.Value(value))
        body = zstandard.ZstdDecompressor().decompress(frame[14:], allow_extra_data=False)
        assert body == request_id + b"\0" + size.to_bytes(4, "big") + value


def test_only_equal_content_is_taken_from_the_cache():
    compressed = []
    cache = ReplyCache(lambda content: compressed.append(content) or zstandard.compress(content))
    first = text(5000)
    # They begin and end like the first.
    changed, longer = first[:2500] + b"!" + first[2501:], first[:100] + first
    for content in (first, first, changed, changed, longer, first):
        assert zstandard.decompress(cache.compress(bytes(16) + content))[16:] == content
    assert compressed == [first, changed, longer, first]


def test_the_cache_keeps_within_its_bound():
    cache, filler = ReplyCache(zstandard.compress), bytes(100_000)
    tracemalloc.start()
    try:
        for number in range(3 * CACHE_BYTES_MAX // len(filler)):
            cache.compress(bytes(16) + b"%d" % number + filler)
        held_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0.9 * CACHE_BYTES_MAX < held_bytes <= CACHE_BYTES_MAX
