"""The native form of the worker gives the outcomes of the Python table.

The workers run in the process of the test, where the sanitizers see them.
"""

import datetime as dt
import os
import random
import sys

import msgspec
import pytest

from support.resp import login_with, serve_resp, serve_valkey
from support.resp_random import Commands, HashScripts, compare_servers
from vaylix_protocol.hashes import KIND, decode_hash, encode_hash
from vaylix_protocol.redis_keys import stored_key
from vaylix_resp._commands._entries import LAST_BYTES_MAX
from vaylix_resp._scripts import native_calls, runner
from vaylix_resp._scripts.limits import NATIVE_VALUE_BYTES_MAX, TIMER_SECONDS
from vaylix_resp._scripts.messages import HEADER, Batch, Outcome, Write
from vaylix_storage import encoded

worker = pytest.importorskip("vaylix_resp._scripts.worker", reason="lupa is not installed")
pytestmark = pytest.mark.skipif(
    not encoded.IS_NATIVE, reason="the native module is not built here, or VAYLIX_PURE is set"
)

NOW_MS = 1_700_000_000_123
INCR = "return redis.call('incr', KEYS[1])"
CALL = "return redis.pcall(unpack(ARGV))"


@pytest.fixture(autouse=True)
def require_lua_loader():
    lua = pytest.importorskip("lupa.lua51").LuaRuntime()
    if lua.eval("package.loadlib")(os.devnull, "f")[-1] == "absent":
        pytest.skip("this build of lupa cannot load libraries")


def new_worker(set_timer=lambda _: None):
    return worker.Worker(memoryview(bytearray(8)).cast("q"), set_timer)


def call(source, keys=(b"k",), arguments=(), *, is_read_only=False):
    return os.fsencode(source), is_read_only, keys, arguments


def command(text):
    return call(CALL, [b"k", b"l"], text.encode().split())


def message_of(calls, entries=(), *, database=0, value_bytes_max=2**22):
    """Return a batch; `entries` has value, expiry and kind by stored key."""
    sources, numbers, operands = {}, {}, []
    for source, is_read_only, keys, arguments in calls:
        index = sources.setdefault(source, len(sources))
        operands += [index, is_read_only, len(keys), len(arguments)]
        operands += [numbers.setdefault(stored_key(database, k), len(numbers) + 1) for k in keys]
        operands += arguments
    rows = [dict(entries).get(key, (None, 0, 0)) for key in numbers]
    columns = [[row[at] for row in rows] for at in range(3)]
    fields = (NOW_MS, value_bytes_max, 3600.0, [*numbers], *columns, [*sources], operands)
    return msgspec.msgpack.encode(Batch(*fields, len(calls), False, False))


def outcome_of(form, message):
    outcome = msgspec.msgpack.decode(form.answer(message)[HEADER.size :], type=Outcome)
    outcome.seconds, outcome.writes = 0, sorted(outcome.writes, key=lambda write: write.key)
    return outcome


class Forms:
    def __init__(self):
        self.timers = []
        self.native = new_worker(self.timers.append)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(encoded, "IS_NATIVE", False)
            self.python = new_worker(self.timers.append)

    def compare(self, calls, entries=(), **options):
        message = message_of(calls, entries, **options)
        outcome = outcome_of(self.python, message)
        # As text, since the status OK is True, which equals 1.
        assert repr(outcome_of(self.native, message)) == repr(outcome), (calls, entries)
        return outcome

    @property
    def native_share(self):
        return 1 - self.native.table_call_count / self.python.table_call_count


@pytest.fixture
def forms():
    return Forms()


@pytest.mark.medium
@pytest.mark.parametrize("mix", [Commands, HashScripts])
@pytest.mark.parametrize(("database", "value_bytes_max"), [(0, 2**22), (1, 60), (15, 300)])
def test_random_scripts_have_the_same_outcome(forms, mix, database, value_bytes_max):
    commands, entries = mix(database), {}
    for _ in range(100):
        commands.vary()
        calls = []
        for name, source, count, *words in (commands.script() for _ in range(16)):
            if b"SHA" not in name.upper():
                keys, arguments = words[: int(count)], words[int(count) :]
                calls.append(call(source, keys, arguments, is_read_only=name != b"EVAL"))
        options = {"database": database, "value_bytes_max": value_bytes_max}
        for write in forms.compare([*calls, call(INCR)], entries, **options).writes:
            value = entries.pop(write.key, [None])[0]
            if not write.is_deleted:
                value = value if write.value is None else write.value
                entries[write.key] = value, write.expires_at_ms, write.kind
    assert forms.native_share > 0.3


NUMBERS = (
    *(
        "0",
        "1",
        "-1",
        "7",
        "100",
        "-0.0",
        "1.5",
        "0/0",
        "1e12",
        "1e12 - 1",
        "-1e12",
        "2^53",
        "2^63",
    ),
    *("12345.125", "315000000.1234567", "1e-9", "'0'", "'5'", "'-5'", "'-0'", "'007'", "'+1'"),
    *("' 1'", "'1 '", "'1e3'", "'0x10'", "'1.0'", "''", "'-'", "'1\\0'", "'999999999999'"),
    *("'-99999999999'", "'9007199254740993'", "'9223372036854775807'"),
)
VALUES = (*NUMBERS, "'text'", "('x'):rep(256)", "('x'):rep(257)", "true", "nil", "{}")
OPTIONS = ("'NX'", "'nx'", "'Nx'", "'XX'", "'GET'", "'KEEPTTL'", "nil")
UNITS = ("'EX'", "'px'", "'PX'", "'Ex'", "'PXAT'", "'NX'")


def random_call(choose):
    number, option, time = choose(NUMBERS), choose(OPTIONS), (choose(UNITS), choose(NUMBERS))
    options = choose([(), (option,), time, (option, *time), (*time, option), (*time, *time)])
    name, *operands = choose(
        [
            *[("SET", choose(VALUES), *options)] * 3,
            *[(name,) for name in ("GET", "PTTL", "DEL", "INCR", "PERSIST", "TIME")],
            *[(name, number) for name in ("INCRBY", "EXPIRE", "PEXPIRE", "PEXPIREAT", "APPEND")],
        ]
    )
    key = [] if name == "TIME" else [choose(["KEYS[1]"] * 6 + ["KEYS[2]", "7"])]
    words = [repr(choose([name, name.lower()])), *key, *operands]
    words = choose([*[words] * 10, words[:-1], [*words, option]])
    return f"redis.{choose(['pcall'] * 9 + ['call'])}({', '.join(words)})"


@pytest.mark.medium
@pytest.mark.parametrize("value_bytes_max", [3, 32, 256, 1000])
def test_odd_lua_values_as_arguments_have_the_same_outcome(forms, value_bytes_max):
    choose = random.Random(value_bytes_max).choice
    for _ in range(60):
        calls = []
        for _ in range(8):
            start = choose(["", "", "redis.setresp(3) redis.setresp(2)", "redis.setresp(3)"])
            results = ", ".join(f"{{{random_call(choose)}}}" for _ in range(4))
            keys = choose([[b"k", b"7"], [b"7", b"k"], [b"7", b"7"]])
            is_read_only = not choose(range(8))
            calls.append(call(f"{start} return {{{results}}}", keys, is_read_only=is_read_only))
        forms.compare(calls, {b"k": (b"1", 2**62, 0)}, value_bytes_max=value_bytes_max)
    # Below 32 bytes, Python must check the length of each number.
    assert (forms.native_share > 0) == (value_bytes_max >= 32)


def test_each_kind_of_reply_is_the_same(forms):
    results = (
        *("", "true", "false", "{ok = 'OK'}", "{}", "{1, {2}}", "(", "error('x')", "{err = 'E e'}"),
        *("('x'):rep(9000)", "{('x'):rep(16):byte(1, -1)}", "{('x'):rep(17):byte(1, -1)}"),
        *("redis.call('time')", "KEYS", "-2^63", "1/0", *NUMBERS),
        *(f"{{{number}, 'a'}}" for number in NUMBERS),
    )
    assert len(forms.compare([call(f"return {each}") for each in results]).replies) == len(results)


@pytest.mark.parametrize("database", [0, 1, 15])
def test_commands_on_any_declared_key_are_native(forms, database):
    keys = [b"", b"@db1/a", b"@db16/", b"\xff\0", "␛€".encode(), *(b"%d" % n for n in range(300))]
    source = "for _, key in ipairs(KEYS) do redis.call('set', key, key) end"
    outcome = forms.compare([call(source, keys)], database=database)
    assert {each.key: each.value for each in outcome.writes} == {
        stored_key(database, key): key for key in keys
    }
    assert forms.native_share == 1


@pytest.mark.parametrize("words", ["'get', 'l'", "'del', 'k', ''", "'mset', 'k', 1, 'l', 1"])
def test_a_script_reaches_no_key_of_another_call(forms, words):
    source = f"redis.call('incr', 'k') KEYS[1] = 'l' return redis.call({words})"
    outcome = forms.compare([call(INCR, [b"l", b""]), call(source)])
    assert (outcome.replies, outcome.writes) == ([1], [Write(b"l", b"1")])


def test_a_value_passes_to_python_when_it_outgrows_the_native_limit(forms):
    entries = {b"k": (bytes(NATIVE_VALUE_BYTES_MAX - 1), 0, 0)}
    texts = ["APPEND k x", "APPEND k y", "RENAME k l", "INCR k", "DEL l", "SET l 1", "INCR l"]
    for count, table_calls in enumerate([0, 1, 2, 2, 3, 4, 4], 1):
        forms.native.table_call_count = 0
        forms.compare([*map(command, texts[:count])], entries)
        assert forms.native.table_call_count == table_calls


def test_a_command_with_long_arguments_passes_to_python(forms):
    for count, table_calls in [(4, 0), (5, 1)]:
        forms.compare([call(CALL, arguments=[b"HMGET", b"k", *[bytes(16_000)] * count])])
        assert forms.native.table_call_count == table_calls


def test_both_forms_edit_one_hash_of_several_pages(forms):
    fields = {b"%d" % number: b"1" for number in range(120)}
    source = """for n = 0, 299 do
        redis.call(n % 7 == 0 and 'hincrbyfloat' or 'hincrby', 'k', n, n < 120 and 1 or 2) end"""
    message = message_of([call(source)], {b"k": (encode_hash(fields), 0, KIND)})
    (write,) = outcome_of(forms.native, message).writes
    assert decode_hash(write.value) == {b"%d" % number: b"2" for number in range(300)}


def test_the_last_values_of_deleted_keys_are_bounded(forms):
    count = LAST_BYTES_MAX // NATIVE_VALUE_BYTES_MAX
    source = "redis.call('set', KEYS[1], ARGV[1]) redis.call('del', KEYS[1])"
    calls = [call(source, [b"%02d" % n], [bytes(NATIVE_VALUE_BYTES_MAX)]) for n in range(count + 1)]
    assert [bool(each.value) for each in forms.compare(calls).writes] == [True] * count + [False]


@pytest.mark.medium
@pytest.mark.parametrize("size", [8000, 100_000])
@pytest.mark.parametrize(
    "source", ["return ARGV[1]", "return {ARGV}", "redis.call('set', KEYS[1], ARGV[1])"]
)
def test_a_batch_ends_once_its_replies_or_writes_are_large(forms, source, size):
    calls = [call(source, [b"%d" % n], [bytes(size)]) for n in range(2_400_000 // size)]
    assert 2_000_000 < size * len(forms.compare(calls).replies) < 2_200_000


@pytest.mark.medium
def test_scripts_are_compiled_again_after_much_garbage(forms):
    wasteful = call("local s = ('x'):rep(2^10):rep(2^10) return #(s .. s .. s .. s):rep(3)")
    calls = [call(INCR), wasteful, call("return 'new'"), call(INCR)]
    assert forms.compare(calls).replies == [1, 12 * 2**20, b"new", 2]


@pytest.mark.medium
def test_a_script_can_use_the_memory_that_small_objects_have_had(forms):
    small = call("local t = {} for n = 1, 200000 do t[n] = {n} end return #t")
    large = call("return #ARGV[1]", arguments=[bytes(60 * 2**20)])
    message = message_of([small, large])
    for form in (forms.native, forms.python):
        assert outcome_of(form, message).replies == [200_000, 60 * 2**20]


@pytest.mark.parametrize("source", [INCR, "return os"])
def test_the_timer_runs_only_for_scripts(forms, source):
    forms.compare([call(source)])
    assert forms.timers == [TIMER_SECONDS, 0] * 2


@pytest.mark.medium
def test_a_script_cannot_catch_a_lack_of_memory_in_a_native_call(forms):
    source = """local kept = {}
        for n = 1, 5000 do
            redis.call('setrange', 'k', 0, n)
            kept[n] = select(2, pcall(redis.call, 'get', 'k'))
        end"""
    with pytest.raises(MemoryError):
        forms.native.answer(message_of([call(source)], {b"k": (bytes(16_000), 0, 0)}))
    assert forms.native.table_call_count == 0


@pytest.mark.medium
def test_arguments_beyond_the_memory_of_lua_are_a_memory_error(forms):
    with pytest.raises(MemoryError):
        forms.native.answer(message_of([call("return 1", arguments=[bytes(65 * 2**20)])]))


@pytest.mark.parametrize("missing", ["module", "symbols", "loader", "executor"])
def test_scripts_use_the_python_table_if_a_native_part_is_missing(monkeypatch, missing):
    name = f"{native_calls.__name__}._native"
    if missing == "module":
        monkeypatch.delattr(native_calls, "_native", raising=False)
        monkeypatch.setitem(sys.modules, name, None)
    elif missing == "symbols":
        # A library that is loaded, and exports nothing of Lua.
        monkeypatch.setattr("lupa.lua51.__file__", msgspec._core.__file__)
    elif missing == "loader":
        monkeypatch.setattr(f"{name}.__file__", os.devnull)
    else:
        monkeypatch.setattr(encoded, "executor_capsule", lambda: dt.datetime_CAPI)
    form = new_worker()
    outcome = outcome_of(form, message_of([call(INCR), command("APPEND k 0"), call(INCR)]))
    assert outcome == Outcome([1, 2, 11], (), [Write(b"k", b"11")])
    assert form.table_call_count == 3


def test_the_commands_of_locks_and_rate_limiters_never_need_python(forms):
    texts = ["SET k 1 NX PX 900", "SET k 2 EX 9", "SET k 3", "INCR k", "INCRBY k -7", "GET k"]
    texts += ["EXPIRE k 9", "PEXPIRE k 900", "PTTL k", "TIME", "DEL k"]
    forms.compare([*map(command, texts)])
    # TIME needs no grant, so it stays in Lua even where the server checks each command.
    assert forms.python.table_call_count == len(texts) - 1
    assert forms.native.table_call_count == 0


def test_a_batch_that_reports_its_changes_sees_nothing_of_the_batch_before(forms):
    calls = [call(INCR), command("TIME")]
    forms.compare(calls)
    batch = msgspec.msgpack.decode(message_of(calls), type=Batch)
    batch.is_reported, batch.now_ms = True, 5000
    outcome = outcome_of(forms.native, msgspec.msgpack.encode(batch))
    assert (outcome.replies, outcome.changes) == ([1, [b"5", b"0"]], ((b"k",), ()))
    forms.compare(calls)
    assert forms.native.table_call_count == 1


@pytest.fixture(name="serve_by")
def serve_by_fixture(monkeypatch):
    """Return a function that lets a worker of this process answer the batches of servers."""

    def serve_by(form):
        class InProcess:
            is_running = True

            async def send(self, message):
                self.answer = bytearray(form.answer(message)[HEADER.size :])

            async def receive(self):
                return self.answer

            async def close(self):
                return True

            wait_until_ready = close

        monkeypatch.setattr(runner, "WorkerProcess", InProcess)

    return serve_by


@pytest.mark.medium
@pytest.mark.parametrize("form", ["native", "python"])
async def test_each_form_gives_the_replies_and_data_of_valkey(tmp_path, forms, serve_by, form):
    serve_by(getattr(forms, form))
    async with serve_valkey() as valkey, serve_resp(tmp_path) as server:
        ours = [await server.login(), await server.login()]
        theirs = [await valkey.connect(), await valkey.connect()]
        for seed, mix in enumerate([Commands, HashScripts], 20):
            await compare_servers(seed, 60, theirs, {form: ours}, mix=mix)
    assert forms.timers


@pytest.mark.medium
async def test_the_calls_of_a_user_with_a_prefix_grant_are_native(tmp_path, forms, serve_by):
    serve_by(forms.native)
    async with serve_resp(tmp_path) as server:
        client = await login_with(server, read="@db1/app:*", write="@db1/app:*")
        assert await client.ask("SELECT 1") == "OK"
        assert await client.ask_all(*[["EVAL", INCR, 1, "app:n"]] * 3) == [1, 2, 3]
        assert (await client.ask(["EVAL", INCR, 1, "other"])).word == "NOPERM"
    assert forms.timers
    assert forms.native.table_call_count == 0
