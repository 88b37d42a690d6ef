"""Scripts on an excerpt, with a real worker: its limits, its confinement and what is checked."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest

import vaylix_protocol as vtp
from vaylix_resp._commands._excerpt import Excerpt
from vaylix_resp._jobs import evaluation as _evaluation
from vaylix_resp._jobs.job import ABANDONED
from vaylix_resp._scripts import batches, cache, runner
from vaylix_resp._scripts.messages import (
    CALLS_MAX,
    LIST_LENGTH_MAX,
    OUTCOME_BYTES_MAX,
    TOKENS_MAX,
    Outcome,
    Tokens,
    Write,
)
from vaylix_resp._scripts.requests import script_step
from vaylix_resp._scripts.runner import Scripts
from vaylix_resp._wire.values import Error, encode
from vaylix_storage.encoded import IS_NATIVE

INCR = "return redis.call('incr', KEYS[1])"
WRITE = "redis.call('set', KEYS[1], 'changed') "
DENIED = vtp.ErrorReply("SRV-017", "Permission Denied", "denied")


class User:
    is_connected = is_authenticated = True

    def __init__(self, *refused: type) -> None:
        self.refused = refused

    def refusal(self, command):
        return DENIED if isinstance(command, self.refused) else None


async def run_all(scripts, excerpt, pairs):
    replies = []
    while rest := pairs[len(replies) :]:
        replies += await scripts.run(excerpt, rest)
    return replies


def entries_of(excerpt):
    current = excerpt.entries.current
    return {key: entry and (entry.value, entry.expires_at_ms) for key, entry in current.items()}


class Trial:
    """Scripts that declare the key `k`, beside which there is a key `other`."""

    def __init__(self, value_bytes_max) -> None:
        self.scripts = Scripts(lambda _: None)
        items = [vtp.Item(b"k", b"0", 1, 0), vtp.Item(b"other", b"secret", 2, 0)]
        self.excerpt = Excerpt(items, 1_700_000_000_123, value_bytes_max)

    async def run(self, *sources, users=None, name=b"EVAL"):
        steps = [script_step(self.scripts, [name, s.encode(), b"1", b"k"], 1) for s in sources]
        pairs = list(zip(users or [User()] * len(steps), steps, strict=True))
        for user, step in pairs:
            step.needs_checks = bool(user.refused)
        return await run_all(self.scripts, self.excerpt, pairs)

    @property
    def values(self):
        return [entry and entry[0] for entry in entries_of(self.excerpt).values()]

    async def pid(self):
        await self.run("return 1")
        return self.scripts._worker._process.pid


@asynccontextmanager
async def new_trial(value_bytes_max=vtp.VALUE_BYTES_MAX):
    trial = Trial(value_bytes_max)
    try:
        yield trial
    finally:
        await trial.scripts.stop()


async def check_changes_nothing(cases):
    async with new_trial() as trial:
        for count, (source, reason) in enumerate(cases):
            before, error, after = await trial.run(INCR, WRITE + source, INCR)
            assert isinstance(error, Error), source
            assert reason in error.text, source
            assert (before, after) == (2 * count + 1, 2 * count + 2), source
        assert trial.values[1] == b"secret"


@pytest.mark.medium
async def test_a_script_that_leaves_the_sandbox_changes_nothing_and_its_batch_goes_on():
    hidden = (
        "os io debug package require python load loadstring loadfile dofile getfenv setfenv "
        "collectgarbage newproxy coroutine module print"
    )
    await check_changes_nothing(
        [
            *((f"return {name}", f"global variable '{name}'") for name in hidden.split()),
            ("x = 1", "readonly table"),
            ("redis.call = nil", "readonly table"),
            ("string.rep = nil", "readonly table"),
            ("return redis.call('get', 'other')", "pass it in KEYS"),
            ("return redis.call('del', KEYS[1], 'other')", "pass it in KEYS"),
            ("local function f() return 1 + f() end return f()", "stack overflow"),
            ("return {err = ('x'):rep(2^20 + 1)}", "longer than"),
            ("local t = {} t[1] = t return t", "nested too deeply"),
            (f"local t = {{}} for i = 1, {TOKENS_MAX} do t[i] = i end return t", "elements"),
            (
                "local s = ('x'):rep(2^20) local t = {} for i = 1, 17 do t[i] = s end return t",
                "larger",
            ),
        ]
    )


async def test_the_commands_that_a_script_reports_for_their_checks_are_bounded():
    source = "local t = {} for i = 1, 200 do t[i] = KEYS[1] redis.call('mget', unpack(t)) end"
    async with new_trial() as trial:
        (error,) = await trial.run(WRITE + source, users=[User(vtp.Rename)])
        assert ("too many different commands" in error.text, trial.values[0]) == (True, b"0")


async def test_a_script_reaches_no_key_that_only_another_of_its_batch_has_declared():
    async with new_trial() as trial:
        read = b"return redis.call('get', 'other')"
        steps = [
            script_step(trial.scripts, [b"EVAL", read, b"1", key], 1)
            for key in (b"other", b"k", b"other")
        ]
        for step in steps:
            step.needs_checks = False
        pairs = [(User(), step) for step in steps]
        first, error, last = await run_all(trial.scripts, trial.excerpt, pairs)
        assert (first, "pass it in KEYS" in error.text, last) == (b"secret", True, b"secret")


@pytest.mark.medium
async def test_a_loop_of_10_000_commands_ends_in_time_without_native_code(monkeypatch):
    monkeypatch.setenv("VAYLIX_PURE", "1")
    loop = "for _ = 1, 9999 do redis.call('incr', KEYS[1]) end "
    async with new_trial() as trial:
        assert await trial.run(loop + INCR) == [10_000]


@pytest.mark.long
async def test_an_endless_or_huge_script_changes_nothing_and_its_batch_goes_on():
    await check_changes_nothing(
        [
            ("while true do pcall(function() while true do end end) end", "more than 1 s"),
            ("return ('a'):rep(5000):find(('a*'):rep(30) .. 'b')", "more than 1 s"),
            ("local s = ('x'):rep(2^20) while true do s = s .. s end", "MiB of memory"),
            # One allocation: to fill the memory byte by byte can take longer than a script may.
            (
                f"""local s = ('x'):rep(2^20)
                pcall(xpcall, function() return {" .. ".join("s" * 150)} end, type)""",
                "MiB of memory",
            ),
            (
                """local t = {}
                redis.call('setrange', KEYS[1], 2^20, 'x')
                for i = 1, 99 do
                    redis.call('append', KEYS[1], 'x') t[i] = {pcall(redis.call, 'mget', 'k')}
                end""",
                "memory",
            ),
        ]
    )


async def test_a_script_leaves_nothing_behind():
    attempts = (
        "rawset(_G, 'left', 1) rawset(redis, 'call', 1) rawset(cjson, 'encode', 1)",
        "table.insert(math, 1) rawset(string, 'upper', 1) KEYS[2] = 'other'",
        "getmetatable('').__index.upper = 1",
        "getmetatable(redis).__index.call = 1",
        "setmetatable(_G, {})",
        "redis.setresp(3) math.randomseed(1) return math.random(2^30)",
    )
    probe = """return {
        type(redis.call), type(cjson.encode), type(rawget(_G, 'left')), type(math[1]),
        ('a'):upper(), string.upper('b'), #KEYS, type(('').dump), type(redis.call('mget', 'k')),
    }"""
    async with new_trial() as trial:
        (expected,) = await trial.run(probe)
        *_, seeded, first, second, found = await trial.run(
            *attempts, *["return math.random(2^30)"] * 2, probe
        )
        assert found == expected
        assert encode(found, 2).count(b"nil") == 3
        assert len({seeded, first, second}) == 3


async def test_bytecode_is_refused_and_is_not_cached():
    async with new_trial() as trial:
        (error,) = await trial.run("\x1bLuaQ")
        assert "bytecode" in error.text
        assert trial.scripts.cache.get(cache.digest_of(b"\x1bLuaQ")) is None


async def test_a_refused_command_undoes_its_script_and_later_ones_never_see_its_writes():
    async with new_trial() as trial:
        users = [User(), User(vtp.Add), User()]
        hidden = "redis.pcall('incrby', KEYS[1], 100) return 'hidden'"
        first, refused, last = await trial.run(INCR, hidden, INCR, users=users)
        assert (first, refused.text.split()[0], last) == (1, "NOPERM", 2)


@pytest.mark.parametrize("ended", ["is_connected", "is_authenticated"])
async def test_a_script_that_waits_for_the_worker_does_not_run_after_its_client_has_left(ended):
    async with new_trial() as trial:
        user = User()
        first = asyncio.create_task(trial.run(INCR))
        second = asyncio.create_task(trial.run(INCR, INCR, users=[user, User()]))
        await asyncio.sleep(0)
        setattr(user, ended, False)
        assert (await first, await second) == ([1], [ABANDONED, 2])


async def test_a_slow_batch_lets_others_run_and_drops_the_scripts_of_clients_that_left(monkeypatch):
    monkeypatch.setattr(runner, "BATCH_SECONDS_MAX", 0)
    async with new_trial() as trial:
        user = User()
        slow = asyncio.create_task(trial.run(INCR, INCR, INCR, users=[User(), user, User()]))
        await asyncio.sleep(0)
        user.is_connected = False
        assert (await trial.run(INCR), await slow) == ([2], [1, ABANDONED, 3])


async def test_scripts_that_need_no_checks_share_one_message_and_cause_no_question(monkeypatch):
    monkeypatch.setattr(runner, "BATCH_SECONDS_MAX", 3600)
    user = User()
    user.refusal = pytest.fail
    async with new_trial() as trial:
        step = script_step(trial.scripts, [b"EVAL", INCR.encode(), b"1", b"k"], 1)
        step.needs_checks = False
        replies = await trial.scripts.run(trial.excerpt, [(user, step)] * (CALLS_MAX + 1))
    assert replies == list(range(1, CALLS_MAX + 1))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("calls", "value", "expires_at_ms"),
    [
        (["'set', K, 1", "'pexpireat', K, 4e12"], b"1", 4 * 10**12),
        (["'set', K, 1, 'pxat', 4e12", "'persist', K"], b"1", 0),
        (["'pexpireat', K, 4e12", "'set', K, 1"], b"1", 0),
        (["'pexpireat', K, 4e12", "'persist', K", "'pexpireat', K, 5e12"], b"0", 5 * 10**12),
        (["'set', K, 1", "'del', K"], None, 0),
        (["'del', K", "'set', K, ''"], b"", 0),
    ],
)
async def test_a_batch_leaves_a_key_as_its_scripts_would_in_turn(calls, value, expires_at_ms):
    async with new_trial() as trial:
        await trial.run(*[f"local K = KEYS[1] redis.call({call})" for call in calls])
    assert (entries_of(trial.excerpt)[b"k"] or (None, 0)) == (value, expires_at_ms)


def answer_with(monkeypatch, outcome):
    """Replace the worker by one that has this outcome at once; return the batches that it gets."""
    batches = []

    class FalseWorker:
        is_running = True

        async def receive(self):
            return msgspec.msgpack.encode(outcome)

        async def send(self, batch):
            batches.append(batch)

        async def close(self):
            return True

        def position(self):
            return 2**63

        wait_until_ready = close

    monkeypatch.setattr(runner, "WorkerProcess", FalseWorker)
    return batches


ONE = [1]
# It may do all that these scripts ask for, and is asked.
CHECKED = User(vtp.Rename)


def reply_with(*tokens):
    return Outcome([Tokens(list(tokens))])


@pytest.mark.parametrize(
    ("name", "user", "outcome"),
    [
        (b"EVAL", User(), Outcome(ONE, writes=(Write(b"other", b"x"),))),
        (b"EVAL", User(), Outcome(ONE, writes=(Write(b"k", b"x"), Write(b"k", b"y")))),
        (b"EVAL", User(), Outcome(ONE, writes=(Write(b"k", b"x", -1),))),
        (b"EVAL", User(), Outcome(ONE, writes=(Write(b"k", None, 2**63),))),
        (b"EVAL", User(), Outcome(ONE, writes=(Write(b"k", bytes(101)),))),
        (b"EVAL", User(), Outcome(ONE, writes=(Write(b"k", b"no hash", kind=1),))),
        (b"EVAL", CHECKED, Outcome(ONE, commands=((b"GET",),))),
        (b"EVAL", CHECKED, Outcome(ONE, commands=((b"GET", b"other"),))),
        (b"EVAL", CHECKED, Outcome(ONE, commands=((b"MGET", *[b"k"] * 20_000),))),
        (b"EVAL", User(vtp.Set), Outcome(ONE, writes=(Write(b"k", b"x"),))),
        (b"EVAL", User(vtp.Del), Outcome(ONE, writes=(Write(b"k", is_deleted=True),))),
        (b"EVAL", User(vtp.Persist), Outcome(ONE, writes=(Write(b"k", None, 1),))),
        (b"EVAL", User(), Outcome(ONE, writes=(Write(b"k", b"x"),), moves=((b"other", b"k"),))),
        (b"EVAL_RO", User(), Outcome(ONE, writes=(Write(b"k", b"x"),))),
        (b"EVAL", User(), reply_with((b":", 1), (b":", 2))),
        (b"EVAL", User(), reply_with((b":", b"1"))),
        (b"EVAL", User(), reply_with((b"*", 2), (b":", 2))),
        (b"EVAL", User(), reply_with((b"*", -1))),
        (b"EVAL", User(), reply_with((b"+", bytes(2**20 + 1)))),
        (b"EVAL", User(), reply_with()),
        (b"EVAL", User(), Outcome([1, 2])),
        (b"EVAL", User(), Outcome([1.5])),
        (b"EVAL", User(), Outcome([[[1]]])),
        (b"EVAL", User(), Outcome([[1] * (LIST_LENGTH_MAX + 1)])),
        (b"EVAL", User(), Outcome([])),
        (b"EVAL", User(), "no outcome"),
    ],
)
async def test_the_server_does_not_trust_the_worker(monkeypatch, name, user, outcome):
    answer_with(monkeypatch, outcome)
    async with new_trial(value_bytes_max=100) as trial:
        (reply,) = await trial.run("return 1", users=[user], name=name)
        assert isinstance(reply, Error)
        assert trial.values == [b"0", b"secret"]


@pytest.mark.parametrize("changes", [((),), ((b"other",),), ((b"k",), (b"k",))])
async def test_the_worker_cannot_hide_a_write_from_the_audit_log(monkeypatch, changes):
    answer_with(monkeypatch, Outcome(ONE, writes=(Write(b"k", b"x"),), changes=changes))
    async with new_trial() as trial:
        trial.excerpt.is_audited = True
        (reply,) = await trial.run("return 1")
        assert isinstance(reply, Error)
        assert trial.values == [b"0", b"secret"]


KEYS = [b"%d" % number for number in range(100)]


async def test_the_worker_cannot_write_for_a_script_that_it_has_not_answered(monkeypatch):
    answer_with(monkeypatch, Outcome(ONE, writes=(Write(b"other", b"x"),)))
    async with new_trial() as trial:
        steps = [script_step(trial.scripts, [b"EVAL", b"", b"1", k], 1) for k in (b"k", b"other")]
        for step in steps:
            step.needs_checks = False
        await run_all(trial.scripts, trial.excerpt, [(User(), step) for step in steps])
        assert trial.values == [b"0", b"secret"]


@pytest.mark.parametrize(
    "outcome",
    [
        reply_with((b"*", 100), *[(b":", 1)] * 100),
        Outcome(ONE, commands=tuple((b"GET", key) for key in KEYS)),
        Outcome(ONE, writes=tuple(Write(key, b"x") for key in KEYS)),
    ],
    ids=["elements", "commands", "writes"],
)
async def test_the_loop_can_serve_others_after_each_check_of_an_outcome(monkeypatch, outcome):
    monkeypatch.setattr(_evaluation, "SLICE_SECONDS", 0)
    answer_with(monkeypatch, outcome)
    scripts = Scripts(lambda _: None)
    excerpt = Excerpt([vtp.Item(key, None, 0, 0) for key in KEYS], 1)
    step = script_step(scripts, [b"EVAL", b"", b"100", *KEYS], len(KEYS))
    task = asyncio.create_task(scripts.run(excerpt, [(User(), step)]))
    turns = 0
    while not task.done():
        await asyncio.sleep(0)
        turns += 1
    assert not isinstance(task.result()[0], Error)
    assert turns > 100


async def test_scripts_with_large_arguments_reach_the_worker_in_separate_batches(monkeypatch):
    monkeypatch.setattr(runner, "BATCH_SECONDS_MAX", 3600)
    async with new_trial() as trial:
        argument = bytes(batches.BATCH_BYTES_MAX // 2 - 100)
        step = script_step(trial.scripts, [b"EVAL", b"return 1", b"0", argument], 1)
        step.needs_checks = False
        assert await trial.scripts.run(trial.excerpt, [(User(), step)] * 3) == [1, 1]


async def test_a_batch_ends_behind_the_script_with_which_its_replies_are_large(monkeypatch):
    monkeypatch.setattr(runner, "BATCH_SECONDS_MAX", 3600)
    large = b"redis.call('incr', KEYS[1]) return ('x'):rep(2^10):rep(1025)"
    async with new_trial() as trial:
        step = script_step(trial.scripts, [b"EVAL", large, b"1", b"k"], 1)
        step.needs_checks = False
        assert len(await trial.scripts.run(trial.excerpt, [(User(), step)] * 3)) == 2
        assert await trial.run(INCR) == [3]


async def test_the_worker_reports_more_changes_than_a_call_of_lua_can_return():
    keys = [b"%d" % number for number in range(2500)]
    excerpt = Excerpt([vtp.Item(key, None, 0, 0) for key in keys], 1)
    source = b"for _, key in ipairs(KEYS) do redis.call('set', key, key) end"
    async with new_trial() as trial:
        step = script_step(trial.scripts, [b"EVAL", source, b"2500", *keys], len(keys))
        step.needs_checks = False
        await trial.scripts.run(excerpt, [(User(), step)])
    assert entries_of(excerpt) == {key: (key, 0) for key in keys}


@pytest.mark.medium
async def test_a_script_whose_writes_exceed_a_message_changes_nothing():
    scripts = Scripts(lambda _: None)
    keys = KEYS[: OUTCOME_BYTES_MAX // 2**20 + 1]
    excerpt = Excerpt([vtp.Item(key, None, 0, 0) for key in keys], 1, 2**20)
    source = b"local s = ('x'):rep(2^20) for _, k in ipairs(KEYS) do redis.call('set', k, s) end"
    step = script_step(scripts, [b"EVAL", source, b"%d" % len(keys), *keys], len(keys))
    (error,) = await scripts.run(excerpt, [(User(), step)])
    await scripts.stop()
    assert "writes too much" in error.text
    assert set(entries_of(excerpt).values()) == {None}


async def test_the_worker_has_no_variables_or_descriptors_of_the_server(monkeypatch, tmp_path):
    monkeypatch.setenv("VAYLIX_PASSWORD", "hunter2")
    with (tmp_path / "file").open("w") as file:
        os.set_inheritable(file.fileno(), True)
        async with new_trial() as trial:
            home = Path("/proc", str(await trial.pid()))
            assert "Seccomp:\t2" in (home / "status").read_text()
            assert "Uid:\t0\t" not in (home / "status").read_text()
            # Once it is confined, only a privileged user can look into it.
            fresh = runner.WorkerProcess()
            fresh._process.send_signal(signal.SIGSTOP)
            try:
                home = Path("/proc", str(fresh._process.pid))
                assert b"hunter2" not in (home / "environ").read_bytes()
                assert file.name not in {str(each.readlink()) for each in (home / "fd").iterdir()}
            finally:
                await fresh.close()


@pytest.mark.medium
@pytest.mark.parametrize("is_pure", [False, True])
async def test_the_confined_worker_is_native_if_the_server_is(monkeypatch, is_pure):
    if is_pure:
        monkeypatch.setenv("VAYLIX_PURE", "1")
    async with new_trial() as trial:
        step = script_step(trial.scripts, [b"EVAL", INCR.encode(), b"1", b"k"], 1)
        step.needs_checks = False
        message = msgspec.msgpack.encode(batches.message_of(trial.excerpt, [step], 1.0))
        worker = await trial.scripts._running_worker()
        await worker.send(message)
        data = await worker.receive()
    outcome = msgspec.msgpack.decode(data, type=Outcome)
    assert outcome.replies == [1]
    # Only the Python form writes the shortest encoding.
    assert (data != msgspec.msgpack.encode(outcome)) == (IS_NATIVE and not is_pure)


def test_a_confined_process_reaches_no_file_socket_or_process(tmp_path):
    (tmp_path / "file").touch()
    program = """if True:
        import os, socket, sys
        from vaylix_resp._scripts.confinement import confine
        assert confine()
        path = sys.argv[1]
        for function, *arguments in (
            (open, path), (os.unlink, path), (socket.socket,), (os.fork,), (os.getcwd,),
            (os.kill, os.getpid(), 0), (bytearray, 2**31),
        ):
            try:
                function(*arguments)
            except (PermissionError, MemoryError):
                continue
            os._exit(1)
        os._exit(0)
    """
    subprocess.run([sys.executable, "-c", program, tmp_path / "file"], check=True)


@pytest.mark.long
async def test_a_worker_that_dies_or_hangs_is_replaced_and_one_without_a_server_ends():
    async with new_trial() as trial:
        os.kill(await trial.pid(), signal.SIGKILL)
        await asyncio.to_thread(trial.scripts._worker._process.wait)
        os.kill(await trial.pid(), signal.SIGSTOP)
        error, count = await trial.run(INCR, INCR)
        assert ("more than 1 s" in error.text, count) == (True, 1)
        worker = trial.scripts._worker
        worker._socket.close()
        await asyncio.to_thread(worker._process.wait)


async def test_a_worker_that_cannot_start_gives_an_error(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "missing"))
    async with new_trial() as trial:
        (error,) = await trial.run(INCR)
        assert "did not start" in error.text


def test_the_cache_drops_what_was_used_least_recently():
    sources = cache.ScriptCache()
    for number in range(cache.SCRIPTS_MAX + 1):
        sources.add(b"%d" % number, b"return")
        sources.get(b"0")
    assert [sources.get(name) for name in (b"0", b"1", b"2")] == [b"return", None, b"return"]
    sources.add(b"large", bytes(cache.BYTES_MAX - 6))
    assert [sources.get(name) for name in (b"0", b"2")] == [None, b"return"]
