"""The native codec of VTP2 does what the Python form does, byte for byte, and within its bounds."""

from __future__ import annotations

import itertools
import tracemalloc
from random import Random

import pytest

import vaylix_protocol as vtp
from support.vtp2_comparison import Terms, compare, result_of
from support.vtp2_requests import body, compressed_frame, frame, random_frames
from vaylix_server import vtp2
from vaylix_server.wire_protocols import RequestRun

pytestmark = pytest.mark.skipif(
    vtp2.send_nonblocking is None,
    reason="the native module is not built here, or VAYLIX_PURE is set",
)

GET = frame(body(vtp.Get(b"k")))
MULTI, EXEC = frame(body(vtp.Multi())), frame(body(vtp.Exec()))
MIB = 1 << 20


def shapes(events) -> list[object]:
    """Return the number of commands for a run, and the type of any other command or event."""
    return [
        event.count if isinstance(event, RequestRun) else type(getattr(event, "command", event))
        for event in events
    ]


def alike(*frames: bytes, **options) -> list[object]:
    terms = Terms(**options)
    return shapes(compare([terms.hello(), b"".join(frames)], terms))[1:-1]


@pytest.mark.medium
@pytest.mark.parametrize("damage", [0.0, 0.03, 0.3])
def test_random_damaged_and_split_frames_give_the_same_events_commands_and_replies(damage):
    for seed in range(150):
        random = Random(f"{damage} {seed}")
        terms = Terms(
            frame_bytes_max=random.choice([300, 2000, 70_000, *[vtp.FRAME_BYTES_MAX] * 4]),
            payload_bytes_max=random.choice([100, MIB, MIB, MIB]),
            compression=random.choice(list(vtp.Compression)),
            threshold_bytes=random.choice([0, 20, 1024, 1024]),
            one_at_a_time=random.random() < 0.1,
        )
        stream = terms.hello() + b"".join(random_frames(random, 15, damage))
        stream = stream[: random.choice([None, None, -1, -20])]
        cuts = sorted(random.choices(range(len(stream)), k=random.choice([0, 0, 3, 200])))
        try:
            compare([stream[a:b] for a, b in itertools.pairwise([0, *cuts, None])], terms)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise


@pytest.mark.medium
def test_every_truncation_and_changed_byte_of_a_request_is_treated_alike():
    expiration = vtp.Expiration(vtp.TimeUnit.SECONDS, 9)
    parts = (
        vtp.Set(b"k", b"v", expiration=expiration, if_version=1),
        vtp.GetEx(b"k", expiration),
        vtp.ExpireMs(b"k", 5),
        vtp.Add(b"n", 1, 2),
    )
    guards = (vtp.RevisionGuard(b"k", 0, 0), vtp.ValueGuard(b"k", b"v"))
    for command in (parts[0], vtp.Atomic(guards, parts)):
        whole = body(command, vtp.Metadata(1, bytes(16), 1))
        for at in range(len(whole)):
            alike(frame(whole[:at]))
            for byte in (0, 1, 2, 3, 8, 0xEA):
                alike(frame(whole[:at] + bytes([byte]) + whole[at + 1 :]))


def test_keys_are_utf8_exactly_where_python_says_so():
    firsts = (0x7F, 0x80, 0xC1, 0xC2, 0xDF, 0xE0, 0xE1, 0xED, 0xEF, 0xF0, 0xF1, 0xF4, 0xF5)
    seconds = (0x7F, 0x80, 0x8F, 0x90, 0x9F, 0xA0, 0xBF, 0xC0)
    tails = (b"", b"\x80", b"\xc0", b"\x80\x80", b"\x80\x7f")
    keys = [bytes([a, b]) + tail for a in firsts for b in seconds for tail in tails]
    keys += [b"1234567" + key + b"12345678" for key in keys] + [b"\xc2"]
    prefix = body(vtp.Get(b""))[:-2]
    alike(*(frame(prefix + len(key).to_bytes(2) + key) for key in keys))


def test_checksums_are_right_for_every_length():
    random = Random(1)
    sets = [frame(body(vtp.Set(b"k", random.randbytes(size)))) + GET for size in range(800)]
    assert alike(*sets) == [1600]


def test_the_native_path_resumes_behind_any_other_request():
    large = frame(body(vtp.Set(b"k", bytes(89))))
    largest = frame(body(vtp.Set(b"k", bytes(88))))
    assert alike(GET, GET, frame(body(vtp.Ping())), GET) == [2, vtp.Ping, 1]
    assert alike(GET, largest, large, GET, payload_bytes_max=100) == [2, vtp.Set, 1]


def test_a_transaction_is_one_command_if_it_comes_whole():
    numbered = frame(body(vtp.Get(b"k"), vtp.Metadata(sequence=1)))
    assert alike(GET, MULTI, GET, compressed_frame(body(vtp.Incr(b"n"))), EXEC, GET) == [3]
    assert alike(MULTI, EXEC) == [1]
    assert alike(MULTI, GET, GET) == [vtp.Multi, 2]
    assert alike(MULTI, numbered, EXEC) == [vtp.Multi, 1, vtp.Exec]
    assert alike(MULTI, MULTI, GET, EXEC) == [vtp.Multi, 1]


def test_a_multi_with_a_sequence_is_not_native():
    marked = frame(body(vtp.Multi(), vtp.Metadata(sequence=0)))
    assert alike(marked, GET, EXEC) == [vtp.Multi, 1, vtp.Exec]


def test_a_transaction_whose_scalar_results_could_exceed_a_frame_is_left_to_the_queue():
    add = frame(body(vtp.Add(b"n", 1, 1000)))
    assert alike(MULTI, add * 54, EXEC, frame_bytes_max=1024) == [1]
    assert alike(MULTI, add * 56, EXEC, frame_bytes_max=1024) == [vtp.Multi, 56, vtp.Exec]


@pytest.mark.parametrize(("more", "shape"), [(0, 1), (1, vtp.InvalidPayload)])
def test_an_atomic_names_65535_keys_at_most(more, shape):
    empty = body(vtp.Atomic((), ()))[:-3]
    mget = b"\x0a" + (65_534 + more).to_bytes(2) + bytes(2 * (65_534 + more))
    assert alike(frame(empty + b"\0\2" + mget + b"\x03\0\0" + b"\0")) == [shape]


@pytest.mark.parametrize("opening", [b"", MULTI])
def test_a_call_decompresses_a_bounded_amount(opening):
    codec = Terms(payload_bytes_max=8 * MIB).opened()
    bomb = compressed_frame(body(vtp.Set(b"k", bytes(3 * MIB))))
    calls = [codec.receive_data(opening + bomb * 10 + EXEC)]
    while codec.has_more:
        calls.append(codec.receive_data(b""))
    counts = [sum(each.count for each in call if isinstance(each, RequestRun)) for call in calls]
    assert (max(counts), sum(counts), codec.buffered_bytes) == (3, 10, 0)


def test_a_run_ends_at_16_mib():
    large = frame(body(vtp.Set(b"k", bytes(MIB))))
    codec = Terms(payload_bytes_max=8 * MIB).opened()
    assert shapes(codec.receive_data(large * 17)) == [16, 1]
    assert shapes(codec.receive_data(MULTI + large * 16 + EXEC)) == [vtp.Multi, 16, vtp.Exec]


def test_before_a_login_one_small_frame_is_decoded_at_a_time():
    terms = Terms()
    codec, large = terms.native(), frame(body(vtp.Set(b"k", bytes(200))))
    codec.one_at_a_time = True
    codec.limit_input(100)
    assert shapes(codec.receive_data(terms.hello() + GET * 2 + large)) == [vtp.ClientHello, vtp.Get]
    assert (codec.has_more, codec.buffered_bytes) == (True, len(GET + large))
    codec.one_at_a_time = False
    assert shapes(codec.receive_data(b"")) == [1, vtp.ConnectionBroken]
    assert (codec.receive_data(GET), codec.buffered_bytes) == ([], 0)


def test_a_rejected_client_is_not_read():
    codec = Terms().native()
    codec.receive_data(Terms().hello() + GET[:20])
    codec.reject(vtp.error_reply(vtp.ErrorCode.CONNECTION_SLOTS_CLOSED))
    assert (codec.is_rejected, codec.receive_data(GET[20:]), codec.receive_eof()) == (True, [], [])


def test_a_waiting_run_and_its_codec_hold_little_more_than_the_commands():
    codec = Terms().opened()
    stream = frame(body(vtp.Set(b"k", bytes(500_000)))) + frame(body(vtp.Ping(bytes(MIB)))) + GET
    tracemalloc.start()
    try:
        run = codec.receive_data(stream[:600_000])[0]
        codec.receive_data(stream[600_000:-1])
        held_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert len(run.commands) < held_bytes < len(run.commands) + 20_000


def test_results_that_are_malformed_or_too_many_are_an_error():
    (run,) = Terms().opened().receive_data(GET)
    item = vtp.Item(b"k", b"v", 1, 0)
    parts = (vtp.Strings((b"v", None)), vtp.Sum(1, 2))
    whole = result_of(vtp.AtomicResult(1, True, 1, parts, (item,), False))
    for wrong in (*(whole[:size] for size in range(1, len(whole))), b"\x0b", b"\x09\0\0\0\1\x09"):
        with pytest.raises(ValueError, match="malformed"):
            run.source.send_results(0, wrong)
    with pytest.raises(IndexError):
        run.source.send_results(0, b"\0\0")
    with pytest.raises(IndexError):
        run.source.requests(1)


def failing_allocation(number: int, function, *arguments):
    """Return what the function returns while that allocation fails; None for a MemoryError."""
    hooks = pytest.importorskip("_testcapi", reason="this Python cannot make allocations fail")
    hooks.set_nomemory(number, number + 1)
    try:
        return function(*arguments)
    except MemoryError:
        return None
    finally:
        hooks.remove_mem_hooks()


def test_a_failed_allocation_ends_the_input_of_that_connection_only():
    getdel = frame(body(vtp.GetDel(b"k" * 100)))
    stream = GET + MULTI + getdel * 30 + EXEC + GET + GET[:20]
    (expected,) = Terms().opened().receive_data(stream)
    failures = 0
    for number in range(60):
        codec = Terms().opened()
        codec.receive_data(stream[:5])
        # The memory that all connections share is allocated anew after a failure.
        assert failing_allocation(0, Terms().opened().receive_data, GET) is None
        events = failing_allocation(number, codec.receive_data, stream[5:])
        if events is None:
            failures += 1
            assert (codec.receive_data(GET[20:] + GET), codec.buffered_bytes) == ([], 0)
            events = Terms().opened().receive_data(stream)
        assert [run.commands for run in events] == [expected.commands]
    assert 10 < failures < 60


def test_replies_can_be_encoded_again_after_a_failed_allocation():
    (run,) = Terms().opened().receive_data(GET + MULTI + GET + EXEC)
    results = result_of(vtp.Value(b"v")) + result_of(vtp.ExecResults((vtp.NotFound(),)))
    expected = run.source.send_results(0, results)
    outcomes = [failing_allocation(n, run.source.send_results, 0, results) for n in range(5)]
    assert set(outcomes) == {None, expected}
