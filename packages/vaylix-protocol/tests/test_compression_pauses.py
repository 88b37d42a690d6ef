"""A sender stops compressing what does not shrink, and tries again later."""

from random import Random

from vaylix_protocol._compression import PAUSE_BODIES_MAX, Compressor, decompress

NOISE = Random(1).randbytes(2000)
TEXT = b"compressible " * 200


def bodies_left_out(compressor: Compressor) -> int:
    return next(n for n in range(1000) if compressor.compress(TEXT) is not None)


def test_small_and_large_bodies_come_back_whole() -> None:
    for body in (b"short", TEXT, TEXT * 100):
        assert decompress(Compressor().compress(body), len(body)) == body


def test_a_body_that_does_not_shrink_and_the_next_are_left_as_they_are() -> None:
    compressor = Compressor()
    assert compressor.compress(NOISE) is None
    assert bodies_left_out(compressor) == 1


def test_the_pause_grows_to_a_bound_and_is_short_again_after_a_success() -> None:
    pauses = []
    for count in range(200, 200 + PAUSE_BODIES_MAX + 1):
        compressor = Compressor()
        assert not any(compressor.compress(NOISE) for _ in range(count))
        pauses.append(bodies_left_out(compressor))
    assert max(pauses) == PAUSE_BODIES_MAX
    compressor.compress(NOISE)
    assert bodies_left_out(compressor) == 1
