"""Jobs on a real server, whose READs and ATOMICs the tests see, delay and disturb."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from support.resp import evaluated, words_of
from vaylix_protocol import ErrorCode, error_reply
from vaylix_resp._commands._table import find_command
from vaylix_resp._jobs import evaluation as _evaluation
from vaylix_resp._jobs import service as _service
from vaylix_resp._jobs.batch import Limits
from vaylix_resp._jobs.job import ABANDONED, Call, Job, Script
from vaylix_resp._jobs.service import JobService
from vaylix_resp._wire.values import NULL_ARRAY, OK, Error
from vaylix_server.limits.budget import Budget
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory


def call(command):
    arguments = words_of(command)
    return Call(find_command(arguments), arguments)


def transaction(steps, watched=()):
    job = Job([call(step) if isinstance(step, str) else step for step in steps], is_exec=True)
    for guard in watched:
        job.watch(guard)
    return job


class Client:
    is_connected = accepts_runs = True

    def __init__(self, bench, username):
        self.bench, self.username = bench, username

    def refusal(self, command):
        return self.bench.refusal(command)

    def record(self, name, refusal=None, _keys=()):
        self.bench.recorded.append((name, refusal and refusal.code))

    def submit(self, command, done):
        # The server behind this bench speaks VTP2, which has no bounds.
        if isinstance(command, vtp.Read):
            command = vtp.Read(command.keys)
        else:
            command = vtp.Atomic(command.guards, command.commands)
        self.bench.submitted.append(command)
        self.bench.tasks.create_task(self.bench.forward(command, done))


class Bench:
    """`before` runs before each command of the service, and may return a reply in its place."""

    def __init__(self, server, tasks, limits):
        self.server, self.tasks = server, tasks
        self.submitted, self.recorded, self.warnings = [], [], []
        self.budget = Budget(2**20)
        self.clients = []
        self.service = JobService(limits, self.budget, self.warnings.append)
        self.refusal = lambda _: None
        self.before = None
        self.lock = asyncio.Lock()

    async def ask(self, command):
        async with self.lock:
            return await self.server.ask(command)

    async def forward(self, command, done):
        reply = self.before and await self.before(command)
        done(reply or await self.ask(command))

    def submit(self, job, user="ann"):
        if isinstance(job, str):
            job = Job([call(job)])
        answer = asyncio.get_running_loop().create_future()
        self.clients.append(Client(self, user))
        self.service.submit(self.clients[-1], job, lambda replies: answer.set_result(replies[0]))
        return answer

    def hold_next(self, kind):
        """Return an event that says that such a command waits, and one that lets it go on."""
        waits, goes_on = asyncio.Event(), asyncio.Event()

        async def before(command):
            if isinstance(command, kind) and not waits.is_set():
                waits.set()
                await goes_on.wait()

        self.before = before
        return waits, goes_on

    def count(self, kind):
        return sum(isinstance(command, kind) for command in self.submitted)

    async def item(self, key):
        return (await self.ask(vtp.Read((key,)))).items[0]

    async def watch(self, key):
        item = await self.item(key)
        return [vtp.RevisionGuard(key, item.revision, item.expires_at_ms)]


@asynccontextmanager
async def bench_in(directory, timeout_seconds=200, **settings):
    async with serve_in_memory(directory, Settings(**settings)) as server:
        limits = replace(Limits.of(server.settings), timeout_seconds=timeout_seconds)
        client = await server.login()
        async with asyncio.TaskGroup() as tasks:
            bench = Bench(client, tasks, limits)
            yield bench
            await bench.service.stop()
            assert bench.budget.reserved_bytes == 0


class Runner:
    """Its scripts are single commands."""

    def __init__(self):
        self.batches = []
        self.began, self.goes_on = asyncio.Event(), asyncio.Event()

    def script(self, command, **options):
        words = words_of(command)
        return Script(
            name="EVAL", runner=self, source=b"", keys=words[1:2], arguments=words, **options
        )

    async def run(self, excerpt, scripts):
        self.batches.append(len(scripts))
        self.began.set()
        await self.goes_on.wait()
        return [evaluated(excerpt, script.arguments) for _, script in scripts]


async def test_jobs_that_wait_for_a_key_share_one_read_and_one_commit(tmp_path):
    async with bench_in(tmp_path) as bench:
        waits, goes_on = bench.hold_next(vtp.Read)
        answers = [bench.submit("APPEND k x")]
        await waits.wait()
        answers += [bench.submit("APPEND k x") for _ in range(49)]
        goes_on.set()
        assert await asyncio.gather(*answers) == list(range(1, 51))
        # The first READ had begun, and so its batch took no more.
        first, second = [one for one in bench.submitted if isinstance(one, vtp.Atomic)]
        assert first.commands == (vtp.MSet(((b"k", b"x"),)),)
        assert second.commands == (vtp.MSet(((b"k", b"x" * 50),)),)
        assert bench.recorded == [("APPEND", None)] * 50


async def test_no_job_of_a_batch_is_answered_before_the_commit(tmp_path):
    async with bench_in(tmp_path) as bench:
        waits, goes_on = bench.hold_next(vtp.Atomic)
        answers = [bench.submit("SETNX k a"), bench.submit("SETNX k b")]
        await waits.wait()
        assert not any(answer.done() for answer in answers)
        goes_on.set()
        assert await asyncio.gather(*answers) == [1, 0]


async def test_each_user_gets_a_batch_of_its_own(tmp_path):
    async with bench_in(tmp_path) as bench:
        users = ["ann", "bob", "eve"] * 5
        await asyncio.gather(*[bench.submit(f"APPEND {user} x", user) for user in users])
        assert bench.count(vtp.Atomic) == 3
        answers = [bench.submit("APPEND k x", user) for user in users]
        assert sorted(await asyncio.gather(*answers)) == list(range(1, 16))


@pytest.mark.parametrize(
    ("change", "value", "expires"),
    [(vtp.Set(b"k", b"new"), b"new!", False), (vtp.Expire(b"k", 1000), b"old!", True)],
)
async def test_a_job_is_repeated_if_value_or_expiry_changes_before_its_commit(
    tmp_path, change, value, expires
):
    async with bench_in(tmp_path) as bench:
        await bench.ask(vtp.Set(b"k", b"old"))
        waits, goes_on = bench.hold_next(vtp.Atomic)
        answer = bench.submit("APPEND k !")
        await waits.wait()
        await bench.ask(change)
        goes_on.set()
        assert await answer == 4
        item = await bench.item(b"k")
        assert (item.value, item.expires_at_ms > 0) == (value, expires)
        assert bench.recorded == [("APPEND", None)]


async def test_a_repeat_reads_again_what_the_conflict_does_not_report(tmp_path):
    async with bench_in(tmp_path) as bench:
        await bench.ask(vtp.Set(b"b", b"taken"))
        waits, goes_on = bench.hold_next(vtp.Atomic)
        answer = bench.submit(transaction([call("COPY a b"), call("SET c 1")]))
        await waits.wait()
        await bench.ask(vtp.Set(b"a", b"1"))
        await bench.ask(vtp.Del((b"b",)))
        goes_on.set()
        assert await answer == [1, OK]


async def test_conflicts_end_with_an_error_after_the_timeout(tmp_path):
    async with bench_in(tmp_path, timeout_seconds=0.05) as bench:

        async def interfere(_):
            await bench.ask(vtp.Set(b"k", b"other"))

        bench.before = interfere
        assert "nothing was applied" in (await bench.submit("APPEND k x")).text
        assert (await bench.item(b"k")).value == b"other"


async def test_jobs_on_other_keys_share_a_batch_but_not_its_timeout(tmp_path):
    async with bench_in(tmp_path, timeout_seconds=0.01) as bench:
        assert await asyncio.gather(*[bench.submit(f"APPEND {key} x") for key in "ab"]) == [1, 1]
        assert bench.count(vtp.Atomic) == 1

        async def interfere(_):
            await bench.ask(vtp.Set(b"a", b"other"))

        bench.before = interfere
        error, length = await asyncio.gather(*[bench.submit(f"APPEND {key} x") for key in "ab"])
        assert ("TRN-016" in error.text, length) == (True, 2)


async def test_a_key_that_always_conflicts_lets_the_other_jobs_of_its_queue_pass(tmp_path):
    async with bench_in(tmp_path, timeout_seconds=2) as bench:
        others = []

        async def interfere(_):
            if len(others) == 1 and others[0].done():
                others.append(bench.submit("APPEND b x"))
            if not others[-1].done():
                await bench.ask(vtp.Set(b"hot", b"other"))

        bench.before = interfere
        hot = bench.submit("APPEND hot x")
        others.append(bench.submit("APPEND a x"))
        assert await hot == len("otherx")
        assert await asyncio.gather(*others) == [1, 1]


async def test_an_unknown_outcome_is_an_error_for_all_and_is_not_repeated(tmp_path):
    async with bench_in(tmp_path) as bench:

        async def lose_the_reply(command):
            reply = await bench.ask(command)
            return (
                reply if isinstance(command, vtp.Read) else error_reply(ErrorCode.ACK_UNAVAILABLE)
            )

        bench.before = lose_the_reply
        for error in await asyncio.gather(bench.submit("APPEND k x"), bench.submit("APPEND k y")):
            assert error.text.startswith("ERR ")
            assert "SRV-036" in error.text
        assert bench.count(vtp.Atomic) == 1


async def test_a_batch_without_writes_commits_nothing_but_checks_its_watched_keys(tmp_path):
    async with bench_in(tmp_path) as bench:
        watched = await bench.watch(b"w")
        assert await bench.submit(transaction([call("EXPIRE k 1 NX")], watched)) == [0]
        await bench.ask(vtp.Set(b"w", b"1"))
        assert await bench.submit(transaction([call("GET k")], watched)) is NULL_ARRAY
        assert bench.count(vtp.Atomic) == 0


async def test_a_watch_sees_an_earlier_job_of_its_own_batch(tmp_path):
    async with bench_in(tmp_path) as bench:
        job = transaction([call("SET k 1")], await bench.watch(b"k"))
        assert await asyncio.gather(bench.submit(job), bench.submit(job)) == [[OK], NULL_ARRAY]


async def test_a_watched_key_is_guarded_until_the_commit(tmp_path):
    async with bench_in(tmp_path) as bench:
        waits, goes_on = bench.hold_next(vtp.Atomic)
        answer = bench.submit(transaction([call("SET k 1")], await bench.watch(b"w")))
        await waits.wait()
        await bench.ask(vtp.Set(b"w", b"1"))
        goes_on.set()
        assert await answer is NULL_ARRAY
        assert (await bench.item(b"k")).value is None


async def test_a_new_expiry_keeps_revision_and_version(tmp_path):
    async with bench_in(tmp_path) as bench:
        await bench.ask(vtp.Set(b"lock", b"me"))
        before = await bench.item(b"lock")
        assert await bench.submit("EXPIRE lock 1000 NX") == 1
        after = await bench.item(b"lock")
        assert (after.revision, after.expires_at_ms > 0) == (before.revision, True)
        assert await bench.ask(vtp.Set(b"lock", b"you", if_version=1)) == vtp.Bool(value=True)


async def test_a_right_that_is_revoked_while_a_job_waits_refuses_only_that_job(tmp_path):
    async with bench_in(tmp_path) as bench:
        waits, goes_on = bench.hold_next(vtp.Read)
        bench.submit("SETNX k a")
        await waits.wait()
        allowed, refused = bench.submit("APPEND k x"), bench.submit("COPY k other")
        denied = error_reply(ErrorCode.PERMISSION_DENIED)
        bench.refusal = lambda command: denied if "b'other'" in repr(command) else None
        goes_on.set()
        assert await allowed == 2
        assert (await refused).text.startswith("NOPERM")
        assert (await bench.item(b"other")).value is None
        assert bench.recorded == [("SETNX", None), ("APPEND", None), ("COPY", "SRV-017")]


async def test_scripts_of_a_batch_reach_their_runner_together_and_in_turn(tmp_path):
    async with bench_in(tmp_path) as bench:
        runner = Runner()
        runner.goes_on.set()
        jobs = [Job([runner.script("INCR n")]) for _ in range(3)]
        jobs += [transaction([runner.script("INCR n"), call("INCR n"), runner.script("INCR n")])]
        assert await asyncio.gather(*map(bench.submit, jobs)) == [1, 2, 3, [4, 5, 6]]
        assert runner.batches == [3, 1, 1]


async def test_scripts_of_a_user_for_different_keys_share_a_batch_unless_only_one_writes(tmp_path):
    async with bench_in(tmp_path) as bench:
        runner = Runner()
        runner.goes_on.set()
        answers = [bench.submit(Job([runner.script(f"INCR {key}")])) for key in "abca"]
        for key in "xy":
            answers += [bench.submit(Job([runner.script(f"GET {key}", is_read_only=True)]))]
        answers += [bench.submit(Job([runner.script("INCR d")]), "bob"), bench.submit("APPEND e x")]
        assert await asyncio.gather(*answers) == [1, 1, 1, 2, None, None, 1, 1]
        assert (sorted(runner.batches), bench.count(vtp.Atomic)) == ([1, 2, 4], 3)


async def test_a_slow_script_delays_only_the_scripts_of_its_user(tmp_path):
    async with bench_in(tmp_path) as bench:
        runner, other = Runner(), Runner()
        other.goes_on.set()
        slow = bench.submit(Job([runner.script("INCR a")]))
        await runner.began.wait()
        delayed = bench.submit(Job([other.script("INCR b")]))
        assert await bench.submit("APPEND a 4") == 1
        assert await bench.submit(transaction(["APPEND a 1", "STRLEN a"])) == [2, 2]
        assert await bench.submit(Job([other.script("INCR b")]), "bob") == 1
        runner.goes_on.set()
        assert (await slow, await delayed) == (42, 2)


async def test_a_job_that_only_reads_waits_for_no_commit(tmp_path):
    async with bench_in(tmp_path) as bench:
        waits, goes_on = bench.hold_next(vtp.Atomic)
        answer = bench.submit("APPEND k x")
        await waits.wait()
        assert await bench.submit("STRLEN k") == 0
        goes_on.set()
        assert await answer == 1


class SlowRunner(Runner):
    """Its scripts on the key `slow` use up the time of their batch."""

    async def run(self, excerpt, scripts):
        replies = []
        for _, script in scripts:
            replies.append(evaluated(excerpt, script.arguments))
            if script.keys == [b"slow"]:
                script.seconds = _evaluation.SLOW_SECONDS
                break
        return replies


async def test_a_batch_ends_behind_a_slow_script_and_leaves_its_other_jobs_to_the_next(tmp_path):
    async with bench_in(tmp_path) as bench:
        script, answers = SlowRunner().script, []
        slow = Job([script("INCR a"), script("INCR slow"), script("INCR slow")])
        bench.service.submit(Client(bench, "ann"), slow, answers.append)
        assert await bench.submit(Job([script("INCR a")])) == 2
        assert (answers, bench.count(vtp.Atomic)) == ([[1, 1]], 2)


async def test_a_slow_script_that_keeps_conflicting_lets_the_others_of_its_queue_pass(tmp_path):
    async with bench_in(tmp_path) as bench:

        async def interfere(_):
            if not last.done():
                await bench.ask(vtp.Set(b"slow", b"5"))

        bench.before, script = interfere, SlowRunner().script
        first, slow, last = [bench.submit(Job([script(f"INCR {k}")])) for k in ("a", "slow", "a")]
        assert await asyncio.gather(first, slow, last) == [1, 6, 2]


async def test_a_slow_script_that_has_conflicted_goes_before_new_commands_on_its_keys(tmp_path):
    async with bench_in(tmp_path) as bench:
        commands = []

        async def write_during_each_attempt(command):
            if isinstance(command, vtp.Atomic) and command.guards[0].key == b"slow":
                bench.before = None
                commands.append(bench.submit("INCRBYFLOAT slow 10"))
                # Its queue keeps the order, so a command that is not held is answered by then.
                await bench.submit("APPEND other x")
                if len(commands) == 1:
                    bench.before = write_during_each_attempt

        bench.before = write_during_each_attempt
        answer = bench.submit(Job([SlowRunner().script("INCR slow")]))
        assert await answer == 11
        assert await asyncio.gather(*commands) == [b"10", b"21"]


async def test_a_job_whose_key_is_about_to_expire_waits_for_the_next_batch(tmp_path):
    async with bench_in(tmp_path) as bench:

        async def let_b_expire_soon(command):
            bench.before = None
            stored = await bench.ask(command)
            soon = vtp.Item(b"b", b"old", 1, stored.now_ms + 1)
            items = [soon if item.key == b"b" else item for item in stored.items]
            return vtp.Items(stored.now_ms, tuple(items))

        bench.before = let_b_expire_soon
        assert await asyncio.gather(*[bench.submit(f"APPEND {key} x") for key in "abc"]) == [1] * 3
        commits = [one for one in bench.submitted if isinstance(one, vtp.Atomic)]
        assert [sorted(guard.key for guard in one.guards) for one in commits] == [
            [b"a", b"c"],
            [b"b"],
        ]


async def test_a_client_whose_time_is_up_at_the_server_fails_no_other_of_its_batch(tmp_path):
    async with bench_in(tmp_path) as bench:

        async def refuse_once(_):
            bench.before = None
            return error_reply(ErrorCode.DEADLINE_EXCEEDED)

        bench.before = refuse_once
        error, length = await asyncio.gather(*[bench.submit(f"APPEND {key} x") for key in "ab"])
        assert ("TRN-016" in error.text, length) == (True, 1)


async def test_a_batch_is_bounded_in_steps_and_in_keys(tmp_path, monkeypatch):
    monkeypatch.setattr(_service, "BATCH_STEPS_MAX", 4)
    async with bench_in(tmp_path, max_keys_per_batch=3) as bench:
        await asyncio.gather(*[bench.submit("INCR n") for _ in range(4)])
        assert bench.count(vtp.Atomic) == 1
        await asyncio.gather(*[bench.submit("INCR n") for _ in range(5)])
        assert bench.count(vtp.Atomic) == 3
        assert await asyncio.gather(*[bench.submit(f"COPY n {key}") for key in "abc"]) == [1] * 3
        assert bench.count(vtp.Atomic) == 5


async def test_jobs_that_exceed_a_limit_only_together_all_succeed(tmp_path):
    async with bench_in(tmp_path, max_transaction_queue_len=2) as bench:
        await bench.ask(vtp.Set(b"k", b"v", expiration=vtp.Expiration(vtp.TimeUnit.SECONDS, 1000)))
        assert await asyncio.gather(*[bench.submit(f"COPY k {key}") for key in "abc"]) == [1] * 3


@pytest.mark.parametrize(("limit", "size"), [("WRITTEN_BYTES_MAX", 410), ("REPLY_BYTES_MAX", 400)])
async def test_a_job_that_is_too_large_changes_nothing_and_spares_its_batch(
    tmp_path, monkeypatch, limit, size
):
    monkeypatch.setattr(_evaluation, limit, size)
    async with bench_in(tmp_path) as bench:
        fits, exceeds = [
            bench.submit(transaction([call(f"SETRANGE k {offset} {byte}"), call("GET k")]))
            for offset, byte in ((399, "x"), (400, "y"))
        ]
        assert (await fits)[0] == 400
        assert "SRV-013" in (await exceeds).text
        assert len((await bench.item(b"k")).value) == 400


async def test_a_job_that_writes_reads_no_more_keys_than_an_atomic_can_guard(tmp_path):
    async with bench_in(tmp_path, max_keys_per_batch=1000) as bench:

        def job(count):
            return transaction([call(["EXISTS", *range(count)]), "SET k 1"])

        assert await bench.submit(job(vtp.GUARDS_MAX)) == [0, OK]
        assert "may depend on 256" in (await bench.submit(job(vtp.GUARDS_MAX + 1))).text


async def test_keys_that_are_only_overwritten_do_not_count_as_read(tmp_path):
    async with bench_in(tmp_path, max_keys_per_batch=2) as bench:
        assert (
            await bench.submit(
                transaction(
                    [f"SET {key} 1 EXAT {2**32}" for key in "ab"] + ["MSET c 1 d 1", "SET e 1"]
                )
            )
            == [OK] * 4
        )
        assert await bench.submit(transaction([call(f"GET {key}") for key in "de"])) == [b"1"] * 2
        error = await bench.submit(transaction([call(f"GET {key}") for key in "abc"]))
        assert "--max-keys-per-batch" in error.text


async def test_a_waiting_job_of_a_closed_connection_does_not_run(tmp_path):
    async with bench_in(tmp_path) as bench:
        waits, goes_on = bench.hold_next(vtp.Read)
        answers = [bench.submit("APPEND k a")]
        await waits.wait()
        answers += [bench.submit("APPEND k b"), bench.submit("APPEND k c")]
        bench.clients[1].is_connected = False
        goes_on.set()
        assert await asyncio.gather(*answers) == [1, ABANDONED, 2]


async def test_jobs_of_closed_connections_are_freed_while_their_key_is_busy(tmp_path, monkeypatch):
    monkeypatch.setattr(_service, "SWEEP_BYTES", 100_000)
    async with bench_in(tmp_path) as bench:
        waits, goes_on = bench.hold_next(vtp.Read)
        first, answers = bench.submit("APPEND k a"), []
        await waits.wait()
        for _ in range(20):
            answers.append(bench.submit("APPEND k " + "x" * 40_000))
            bench.clients[-1].is_connected = False
            assert sum(not answer.done() for answer in answers) <= 4
        goes_on.set()
        assert await asyncio.gather(first, *answers) == [1, *[ABANDONED] * 20]


async def test_a_transaction_takes_no_effect_without_a_script_that_was_skipped(tmp_path):
    async with bench_in(tmp_path) as bench:
        runner = Runner()

        async def skip(_excerpt, scripts):
            return [ABANDONED] * len(scripts)

        runner.run = skip
        skipped = bench.submit(transaction(["APPEND k a", runner.script("INCR k")]))
        assert await asyncio.gather(skipped, bench.submit("APPEND k b")) == [ABANDONED, 1]


def spoil_the_first_commit(bench):
    async def conflict(command):
        if isinstance(command, vtp.Atomic):
            bench.before = None
            return vtp.AtomicResult(1, False, 0, (), (), False)
        return None

    bench.before = conflict


async def test_a_transaction_of_direct_commands_conflicts_at_most_once(tmp_path):
    async with bench_in(tmp_path) as bench:
        spoil_the_first_commit(bench)
        job = transaction(["INCR n", "PEXPIRE n 100000", "GET n", "SET k v NX", "DEL k x"])
        assert await bench.submit(job) == [1, 1, b"1", OK, 1]
        _, _, atomic = bench.submitted
        assert atomic.guards == ()


@pytest.mark.parametrize(
    ("commands", "replies", "guarded"),
    [
        (["INCR a", "APPEND b x", "GET b"], [1, 1, b"x"], [b"b"]),
        (["INCR a", "SET b x", "INCR b", "GET a"], [1, OK, Error, b"1"], []),
        (["MSET a 1 b 2", "STRLEN b", "INCR a", "INCR c"], [OK, 1, 2, 1], []),
        (["INCR a", "DEL a b", "APPEND b x", "GET a"], [1, 1, 1, None], [b"a", b"b"]),
        (["GET a", "APPEND b x"], [None, 1], [b"a", b"b"]),
    ],
)
async def test_after_a_conflict_a_transaction_guards_only_keys_that_it_must_evaluate(
    tmp_path, commands, replies, guarded
):
    async with bench_in(tmp_path) as bench:
        spoil_the_first_commit(bench)
        values = await bench.submit(transaction(commands))
        assert [Error if isinstance(value, Error) else value for value in values] == replies
        assert sorted(guard.key for guard in bench.submitted[-1].guards) == guarded


async def test_a_batch_that_grows_waits_for_memory_while_it_holds_none(tmp_path):
    async with bench_in(tmp_path) as bench:
        assert bench.budget.try_acquire(2**19)
        jobs = [bench.submit(f"SETRANGE {key} 200000 x", user=key) for key in "abcd"]
        while bench.count(vtp.Read) < 4 or bench.budget.reserved_bytes > 2**19:
            await asyncio.sleep(0)
        assert bench.count(vtp.Atomic) == 0
        bench.budget.release(2**19)
        assert await asyncio.gather(*jobs) == [200_001] * 4


async def test_a_long_transaction_lets_others_run_between_its_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(_evaluation, "SLICE_SECONDS", 0)
    async with bench_in(tmp_path) as bench:
        answer, recorded = bench.submit(transaction(["APPEND k x"] * 50)), set()
        while not answer.done():
            recorded.add(len(bench.recorded))
            await asyncio.sleep(0)
        assert recorded >= set(range(50))


async def test_the_next_batch_begins_while_a_large_one_is_answered(tmp_path):
    async with bench_in(tmp_path) as bench:
        waits, goes_on = bench.hold_next(vtp.Atomic)
        large = [bench.submit("INCR n") for _ in range(500)]
        await waits.wait()
        last = bench.submit("INCR n")
        goes_on.set()
        while bench.count(vtp.Read) < 2:
            await asyncio.sleep(0)
        assert not large[-1].done()
        assert await asyncio.gather(*large, last) == list(range(1, 502))


async def test_a_defect_answers_the_batch_and_frees_its_keys(tmp_path):
    async with bench_in(tmp_path) as bench:
        runner = Runner()
        runner.run = None
        assert isinstance(await bench.submit(Job([runner.script("INCR n")])), Error)
        assert len(bench.warnings) == 1
        assert await bench.submit("INCR n") == 1


async def test_stopping_ends_a_running_job_and_begins_none_that_waits(tmp_path):
    async with bench_in(tmp_path) as bench:
        runner = Runner()
        bench.submit(Job([runner.script("INCR n")]))
        await runner.began.wait()
        bench.submit(Job([runner.script("INCR n")]))
        await bench.service.stop()
        assert (await bench.item(b"n")).value is None
        assert len(bench.submitted) == 1
