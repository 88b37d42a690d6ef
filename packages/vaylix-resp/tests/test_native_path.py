"""The native path does what the Python form does, byte for byte."""

import random

import pytest

from support.resp import encoded
from support.resp_comparison import Conversation, compare, new_codec, split
from vaylix_server.settings import Settings
from vaylix_server.wire_protocols import RequestRun
from vaylix_storage.encoded import IS_NATIVE

pytestmark = pytest.mark.skipif(
    not IS_NATIVE, reason="the native module is not built here, or VAYLIX_PURE is set"
)

FREQUENT = (
    *("GET k", "SET k v", "SET k v EX t", "SET k v PX t NX", "SET k v XX", "SET k v KEEPTTL"),
    *("SET k v NX GET PX t", "SETEX k t v", "PSETEX k t v", "SETNX k v", "GETSET k v", "GETDEL k"),
    *("GETEX k EX t", "GETEX k PX t", "GETEX k PERSIST", "MGET k k k", "MSET k v k v", "DEL k k"),
    *("UNLINK k", "EXISTS k", "INCR k", "DECR k", "INCRBY k n", "DECRBY k n", "EXPIRE k t"),
    *("PEXPIRE k t", "EXPIREAT k t", "PEXPIREAT k t", "PERSIST k", "TTL k", "PTTL k"),
    *("APPEND k v", "SETRANGE k o v", "STRLEN k", "EXPIRE k t NX", "PEXPIRE k t XX"),
    *("EXPIREAT k t GT", "PEXPIREAT k t LT"),
    *("HSET k v v", "HMSET k v v v v", "HSETNX k v v", "HINCRBY k v n", "HDEL k v v", "HGET k v"),
    *("HMGET k v v", "HEXISTS k v", "HGETALL k", "HLEN k", "HSET k" + " n v" * 16),
    *("DELIFEQ k v", "MGET" + " k" * 16, "MSET" + " k v" * 17),
)
OTHERS = (
    *("PING", "HELLO 3", "HELLO 2", "TYPE k", "MULTI", "DISCARD", "EXEC", "SCAN 0", "RESET"),
    *("SELECT 0", "SELECT 1", "SELECT 15", "WATCH k", "GETRANGE k 0 1"),
)
EDGES = [2**bits + step for bits in (5, 7, 8, 15, 16, 31, 32) for step in (-1, 0, 1)]
OPERANDS = {
    "k": ["a", "b", "zwölf", "", "k" * 250, "k" * 251, "k" * 256],
    "v": ["1", "-7", "007", "", "a\r\nb", 2**63 - 1, -(2**63), "v" * 255, "v" * 256],
    "t": [1, 2, 499, 750, 1_700_000_002, 1_700_000_002_000, 10**15 - 1, *EDGES],
    "o": [0, 1, 127, 128, 999],
    "n": [0, 1, 10**18 - 1, 1 - 10**18, *EDGES, *(-edge for edge in EDGES)],
}
DOUBTFUL = ["0", "-0", "01", "+1", "-", "1.5", "", 10**15, 10**18, b"\xff", "NX", "xx", "GET", "EX"]
DOUBTFUL += ["@db1/a", "@db", "\u241b", "\u241bff", b"\xed\xa0\x80", b"\xc0\x80", b"a\xe2\x90"]


def command_of(pattern, rng):
    return [
        rng.choice(OPERANDS.get(word) or [word, word.lower(), word.title()])
        for word in pattern.split()
    ]


def random_stream(rng):
    commands = []
    for _ in range(rng.randrange(1, 30)):
        words = command_of(rng.choice(OTHERS if rng.random() < 0.1 else FREQUENT), rng)
        while rng.random() < 0.25:
            at = rng.randrange(len(words) + 1)
            words[at : at + rng.randrange(2)] = rng.sample(DOUBTFUL, rng.randrange(2))
        commands.append(encoded(words))
    for _ in range(rng.randrange(4)):
        at = rng.randrange(len(commands))
        commands.insert(at, encoded("MULTI"))
        commands.insert(at + rng.randrange(1, 6), encoded("EXEC"))
    return b"".join(commands)


@pytest.mark.parametrize(("version", "database"), [(2, 0), (3, 0), (2, 1), (3, 15)])
def test_every_frequent_command_takes_the_native_path(version, database):
    rng = random.Random(version)
    commands = [command_of(pattern, rng) for pattern in FREQUENT * 30]
    rng.shuffle(commands)
    commands += [["SET", "a", "v" * size] for size in (65_535, 65_536)] + ["MGET a a"]
    opening = encoded(["HELLO", version]) + encoded(["SELECT", database])
    native = compare([opening, b"".join(map(encoded, commands))])
    assert native.native_count == len(commands)


def transaction_of(*commands):
    return b"".join(map(encoded, ["MULTI", *commands, "EXEC"]))


@pytest.mark.parametrize(("version", "database"), [(2, 0), (3, 15)])
def test_a_transaction_of_frequent_commands_is_one_native_command(version, database):
    rng, patterns = random.Random(version), [each for each in FREQUENT if "DELIFEQ" not in each]
    transactions = [
        transaction_of(*(command_of(each, rng) for each in rng.choices(patterns, k=count)))
        for count in (1, 2, 3, 15, 16) * 30
    ]
    opening = encoded(["HELLO", version]) + encoded(["SELECT", database])
    assert compare([opening, b"".join(transactions)]).native_count == len(transactions)


@pytest.mark.parametrize(
    ("commands", "native_count", "names"),
    [
        (["APPEND k v"] * 16, 1, ["EXEC"]),
        (["APPEND k v"] * 17, 0, []),
        (["INCR n"] * 4096, 1, ["EXEC"]),
        (["INCR n"] * 4097, 0, ["EXEC"]),
        ([["SET", "k", "v" * 250_000]] * 5, 0, ["EXEC"]),
        (["SETRANGE k 10000 v"], 0, []),
        (["INCR n", "PING"], 0, []),
    ],
)
def test_beyond_its_bounds_a_transaction_is_a_request_or_a_job(commands, native_count, names):
    settings = Settings(max_transaction_queue_len=5000, max_request_payload_bytes=2**22)
    native = compare([transaction_of(*commands)], settings)
    assert (native.native_count, native.names) == (native_count, names)


def test_transactions_with_more_parts_than_a_run_holds_go_on_in_the_next():
    events = new_codec(accepts_runs=True).receive_data(transaction_of(*["INCR n"] * 100) * 50)
    assert [run.count for run in events] == [40, 10]


@pytest.mark.parametrize("seed", range(4))
def test_random_damaged_and_split_input_gives_the_same_commands_and_replies(seed):
    rng, native_count = random.Random(seed), 0
    for _ in range(60):
        stream = bytearray(random_stream(rng))
        for _ in range(rng.choice([0, 0, 1, 3])):
            at = rng.randrange(len(stream))
            stream[at : at + rng.randrange(2)] = rng.sample(b"*$\r\n019-\0\xff", rng.randrange(2))
        cuts = [rng.randrange(len(stream)) for _ in range(rng.choice([0, 1, 5, 100]))]
        native_count += compare(split(bytes(stream), cuts)).native_count
    assert native_count > 100


def test_other_commands_are_split_as_by_the_parser_whatever_their_number_of_words():
    commands = [["PING", *["a\r\n"] * count] for count in range(40)] + [["ECHO", ""], []]
    native = compare([b"".join(map(encoded, commands))])
    assert native.output.startswith(b"+PONG\r\n$3\r\na\r\n\r\n-ERR")
    assert native.output.endswith(b"$0\r\n\r\n")


def test_a_command_beyond_the_payload_limit_is_not_taken():
    stream = b"".join(encoded(["SET", "k", "v" * size]) for size in range(50, 100))
    native = compare([stream], Settings(max_request_payload_bytes=100))
    assert 0 < native.native_count < 50
    assert b"raise --max-request-payload-bytes" in native.output


def test_the_prefixes_of_a_database_count_against_the_payload_limit():
    stream = b"".join(encoded(["DEL", *["k"] * count]) for count in range(1, 14))
    native = compare([encoded("SELECT 10"), stream], Settings(max_request_payload_bytes=100))
    assert 0 < native.native_count < 13
    assert b"raise --max-request-payload-bytes" in native.output


def test_a_run_keeps_its_database_when_a_later_select_is_decoded():
    codec = new_codec(accepts_runs=True)
    codec.receive_data(encoded("SELECT 1"))
    first, _ = codec.receive_data(encoded("GET k") + encoded("SELECT 2"))
    (second,) = codec.receive_data(encoded("GET k"))
    keys = [run.source.requests(0)[0].command.key for run in (first, second)]
    assert keys == [b"@db1/k", b"@db2/k"]


def test_a_long_pipeline_becomes_runs_of_a_bounded_length():
    events = new_codec(accepts_runs=True).receive_data(encoded("GET k") * 2049)
    assert [run.count for run in events] == [1024, 1024, 1]


def test_nothing_becomes_a_run_before_the_login_or_within_multi():
    conversation = Conversation(accepts_runs=True).feed(encoded("GET k"))
    conversation.codec.one_at_a_time = True
    conversation.feed(encoded("GET k") * 2)
    conversation.codec.one_at_a_time = False
    conversation.feed(encoded("MULTI") + encoded("GET k"), encoded("GET k"))
    assert conversation.native_count == 1


def test_results_that_do_not_belong_to_the_commands_are_refused():
    (run,) = new_codec(accepts_runs=True).receive_data(encoded("MGET a"))
    whole = b"\x06\0\0\0\1\x02\0\0\0\2ab"
    assert run.source.send_results(0, whole) == b"*1\r\n$2\r\nab\r\n"
    for wrong in (*(whole[:size] for size in range(1, len(whole))), whole * 2, b"\x0a", b"\x0b"):
        with pytest.raises(ValueError, match="do not belong"):
            run.source.send_results(0, wrong)
    with pytest.raises(IndexError):
        run.source.requests(1)
    with pytest.raises(IndexError):
        run.source.request_ids(1, 1)


def failing_allocation(number, function, *arguments):
    """Return what the function returns while that allocation fails; None for a MemoryError."""
    hooks = pytest.importorskip("_testcapi", reason="this Python cannot make allocations fail")
    hooks.set_nomemory(number, number + 1)
    try:
        return function(*arguments)
    except MemoryError:
        return None
    finally:
        hooks.remove_mem_hooks()


def test_a_failed_allocation_is_a_memory_error_that_changes_nothing():
    stream = encoded(["MSET", *["k", "v" * 9000] * 3]) + encoded("GET k")
    results = b"\0\x02\0\0\x80\0" + bytes(0x8000)
    codec = new_codec(accepts_runs=True)
    (expected,) = codec.receive_data(stream)
    replies = expected.source.send_results(0, results)
    failures = 0
    for number in range(12):
        events = failing_allocation(number, codec.receive_data, stream)
        sent = failing_allocation(number, expected.source.send_results, 0, results)
        failures += (events is None) + (sent is None)
        (run,) = events or codec.receive_data(stream)
        assert isinstance(run, RequestRun)
        assert (run.commands, codec.buffered_bytes) == (expected.commands, 0)
        assert (sent or run.source.send_results(0, results)) == replies
    assert 6 <= failures < 24
