"""Seeded random commands, transactions, scripts and pipelines, and the comparison of their replies.

The commands avoid the differences in redis-commands.md. Their expiries have passed, or lie far
in the future and far from each other, so that no reply depends on the speed of the machine.
`VAYLIX_RESP_SEEDS=100` tries more seeds in the long tests.
"""

import asyncio
import hashlib
import os
import platform
import random
import re
import time

from support.resp import Failure, encoded, words_of
from support.resp_comparison import split
from vaylix_resp._commands._table import COMMANDS

SEED_COUNT = int(os.environ.get("VAYLIX_RESP_SEEDS", "2"))
KEYS = ["a", "b", "c", "ab", "n", "ü", "", "k\r\n"]
# Keys that need an escape, and keys that look like their stored forms.
KEYS += [b"\xac\xed\x00", b"a\xc3", "a␛c3", "@db1/a"]
DATABASES = [0, 1, 15]
I64_MAX = 2**63 - 1
ODD_INTEGERS = [
    *("", " 1", "1 ", "+1", "007", "-0", "1.0", "1e3", "x", "1_0", "１"),  # noqa: RUF001
    *(I64_MAX + 1, -I64_MAX - 2, 10**30),
]
INTEGERS = [0, 1, -1, 7, -30, 10**17, 10**18, I64_MAX, I64_MAX - 1, -I64_MAX, -I64_MAX - 1]
FLOATS = [
    "0.5",
    "-1.25",
    "5.0e3",
    ".5",
    "3.",
    "+2",
    "0x1.8p1",
    "inf",
    "-Infinity",
    "nan",
    "1e",
    ".",
]
if platform.machine() == "x86_64":
    # Elsewhere Valkey's `long double` has another precision.
    FLOATS += ["0.1", "-0.3", "1e-17", "-4e-18", "123456789.123456789", "1e30", "1.1e4932"]
    FLOATS += ["0x1p-16445", "0x1p-16447", "0x.ffp16384", "0x1p16384", "1e-4950", "1e-4952"]
    FLOATS += ["1e5000", "1e-5000", "1e-4940", "0e99999999999999999999", "1e99999999999999999999"]
TEXTS = ["", "v", "hello world", b"\x00\xff\r\n", "x" * 40, "y" * 300]
PATTERNS = ["*", "a*", "?", "??", "[ab]", "[^a]*", "[a-c]", "[c-a]b", r"\a", "*b", "[", "a", "[]"]
PATTERNS += ["@*", "@db1/*", "*c3", "*␛*", b"\xac\xed*", b"*\xc3", b"\xc3*", b"*\xbc", b"?\xed?"]
DB_OPTIONS = ["DB 0", "db 1", "DB 15", "DB 16", "DB x"]
TIME_STEP_SECONDS = 1000
TOLERANCES = {"TTL": 250, "EXPIRETIME": 250, "PTTL": 250_000, "PEXPIRETIME": 250_000}

# Any word of a command that may be a key: a fault appends one of the last two.
KEY_WORDS = set(words_of([*KEYS, "EX", "NX"]))
# What libraries put into transactions and scripts.
FREQUENT = [b"GET", b"SET", b"INCR", b"INCRBY", b"EXPIRE", b"PEXPIRE", b"PTTL", b"DEL"]
ON_HASHES = [name for name, command in COMMANDS.items() if command.group == "hash"]
FIELDS = ["f", "g", "ab", "", b"\xff\r\n"]


class Script(list):
    """The words of an EVAL or EVALSHA. Its reply begins with those to `calls`."""

    def __init__(self, words, calls):
        super().__init__(words_of(words))
        self.calls = calls


class Commands:
    """Random commands, most of them valid."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.mixes = [
            *([name for name in COMMANDS if name not in ON_HASHES], FREQUENT),
            *([*ON_HASHES, b"HSET", b"DEL", b"PEXPIRE", b"RENAME"], list(COMMANDS)),
        ]
        self.now = int(time.time())
        self.steps = iter(self.random.sample(range(1, 1_000_000), 100_000))
        self.names, self.keys, self.rare_share = list(COMMANDS), KEYS, 0.15
        # The SCRIPT LOADs that must precede the commands that were made last.
        self.loads = []

    def vary(self):
        """Choose the next mix. One odd command takes a whole transaction off its fast path."""
        self.names = self.random.choice(self.mixes)
        self.keys = self.random.choice([KEYS, KEYS[:3], KEYS[:1]])
        self.rare_share = self.random.choice([0.15, 0.02])

    def often(self, usual, rare):
        return self.random.choice(rare if self.random.random() < self.rare_share else usual)

    def some(self, make, most=3):
        return [word for _ in range(self.random.randint(1, most)) for word in make()]

    def key(self):
        return [self.random.choice(self.keys)]

    def value(self):
        return [self.random.choice(self.often([TEXTS, INTEGERS], [FLOATS, ODD_INTEGERS]))]

    def field(self):
        return [self.random.choice(FIELDS)]

    def decimal(self):
        return [self.often(FLOATS, INTEGERS + ODD_INTEGERS)]

    def scan_operands(self):
        match = ["MATCH", self.random.choice(PATTERNS)]
        options = self.options(lambda: match, "novalues", "COUNT 1000", "count 0", "COUNT x")
        return [self.often([0], ["x", -1, 2**64]), *options]

    def integer(self):
        return [self.often(INTEGERS, ODD_INTEGERS)]

    def index(self):
        return [self.often(range(-12, 13), [*ODD_INTEGERS, I64_MAX, -I64_MAX - 1])]

    def offset(self):
        return [self.often(range(20), [*ODD_INTEGERS, -1, 2**40, 5000])]

    def time(self, unit):
        seconds = next(self.steps) * TIME_STEP_SECONDS + (self.now if unit.endswith("AT") else 0)
        odd = [0, -1, -I64_MAX - 1, *ODD_INTEGERS]
        odd += [1, self.now - 5000] if unit.endswith("AT") else []
        odd += [] if unit == "PXAT" else [I64_MAX]
        return [self.often([seconds * (1000 if unit.startswith("P") else 1)], odd)]

    def expiry(self):
        unit = self.random.choice(["EX", "PX", "EXAT", "PXAT"])
        return [unit, *self.time(unit)]

    def options(self, *choices):
        chosen = self.random.choices(choices, k=self.random.choice([0, 1, 1, 1, 2, 2, 3]))
        return [word for one in chosen for word in (one() if callable(one) else one.split())]

    def operands(self, name):
        key, field, value = self.key, self.field, self.value
        if name in ("EXPIRE", "PEXPIRE", "EXPIREAT", "PEXPIREAT"):
            unit = ("PX" if name.startswith("P") else "EX") + name.partition("EXPIRE")[2]
            return key() + self.time(unit) + self.options("", "", "NX", "xx", "GT", "LT")
        conditions = ("NX", "xx", lambda: ["IFEQ", *value()])
        for names, make in {
            "SET": lambda: (
                key() + value() + self.options(*conditions, "GET", "KEEPTTL", self.expiry, "", "")
            ),
            "GETEX": lambda: key() + self.options(self.expiry, self.expiry, "persist"),
            "SETEX": lambda: key() + self.time("EX") + value(),
            "PSETEX": lambda: key() + self.time("PX") + value(),
            "SETNX GETSET APPEND DELIFEQ": lambda: key() + value(),
            "MGET DEL UNLINK EXISTS TOUCH": lambda: self.some(key),
            "MSET MSETNX": lambda: self.some(lambda: key() + value()),
            "GETRANGE": lambda: key() + self.index() + self.index(),
            "SETRANGE": lambda: key() + self.offset() + value(),
            "INCRBY DECRBY": lambda: key() + self.integer(),
            "INCRBYFLOAT": lambda: key() + self.decimal(),
            "HSET HMSET": lambda: key() + self.some(lambda: field() + value()),
            "HSETNX": lambda: key() + field() + value(),
            "HGET HEXISTS HSTRLEN": lambda: key() + field(),
            "HMGET HDEL": lambda: key() + self.some(field),
            "HINCRBY": lambda: key() + field() + self.integer(),
            "HINCRBYFLOAT": lambda: key() + field() + self.decimal(),
            "HSCAN": lambda: key() + self.scan_operands(),
            "RENAME RENAMENX": lambda: key() + key(),
            "COPY": lambda: key() + key() + self.options("REPLACE", "replace", *DB_OPTIONS),
            "MOVE": lambda: [*key(), self.random.choice(DATABASES)],
        }.items():
            if name in names.split():
                return make()
        return key()

    def name(self):
        return self.random.choice([*self.names, *[b"SET"] * (len(self.names) // 6), b"MSET"])

    def on_keys(self):
        name = self.name().decode()
        operands = self.operands(name)
        fault = self.random.random() / self.rare_share
        if fault < 0.2:
            operands.pop()
        elif fault < 0.4:
            operands.append(self.random.choice(["EX", "a", "NX"]))
        return words_of([self.random.choice([name, name.lower()]), *operands])

    def callable_in_script(self):
        while True:
            command = self.on_keys()
            # A script has keys of one database.
            if command[0].upper() != b"MOVE" and not {b"DB", b"db"} & set(command):
                return command

    def script(self):
        calls, keys, arguments = self.some(lambda: [self.callable_in_script()], 4), [], []

        def in_lua(word):
            if word in KEY_WORDS:
                keys.extend([word] * (word not in keys or self.random.random() < 0.1))
                return f"KEYS[{keys.index(word) + 1}]"
            arguments.append(word)
            is_number = word.isdigit() and len(word) < 10 and self.random.random() < 0.5
            # As a number, 007 would be a valid expiry that passes during the comparison.
            is_number = is_number and word == b"%d" % int(word)
            return ("tonumber(ARGV[%d])" if is_number else "ARGV[%d]") % len(arguments)

        lines = [self.often(["local r = {}"], ["redis.setresp(3) local r = {}"])]
        if any(name.upper() == b"HGETALL" for name, *_ in calls):
            # With RESP3 its reply is a Lua table, which has no order.
            lines = ["local r = {}"]
        for position, (name, *operands) in enumerate(calls, 1):
            words = ", ".join([repr(name.decode()), *map(in_lua, operands)])
            function = self.random.choice(["call", "pcall", "pcall"])
            lines.append(f"r[{position}] = redis.{function}({words}) or false")
        key = in_lua(words_of(self.key())[0])
        lines.append(
            self.random.choice(
                [
                    *[""] * 4,
                    f"if r[1] then redis.call('DEL', {key}) end",
                    f"redis.call('SET', {key}, type(r[#r]), 'KEEPTTL')",
                    "if not r[1] then return redis.error_reply('MINE no value') end",
                    "if r[#r] == 0 then error('zero') end",
                    "r[#r + 1] = {#KEYS, ARGV[1], 1.5}",
                ]
            )
        )
        source = "\n".join([*lines, "return r"])
        name = self.often(["EVAL", "EVALSHA"], ["EVAL_RO", "evalsha_ro"])
        if "SHA" in name.upper():
            # Otherwise the reply is NOSCRIPT, since the comment makes the script a new one.
            if self.often([True], [False]):
                self.loads.append(words_of(["SCRIPT", "LOAD", source]))
            else:
                source += " -- never loaded"
            source = hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
        return Script([name, source, len(keys), *keys, *arguments], calls)

    def burst(self):
        """Return transactions and scripts in a row, which a server may batch."""

        def some_alike():
            made = self.random.choice(
                [self.transaction, lambda: [self.script()], lambda: [self.on_keys()]]
            )()
            words = {word.upper() for command in made for word in command}
            # An expiry that is compared with the same one depends on the time in between.
            return made * (1 if words & {b"GT", b"LT"} else self.random.choice([1, 1, 2, 5]))

        return self.some(some_alike, 8)

    def queueable(self):
        others = ["PING", "PING hello", "ECHO x", "ECHO", "SELECT 16", "SELECT x"]
        others += [f"SELECT {number}" for number in DATABASES]
        others += ["UNWATCH", "NOSUCH x", "CLIENT GETNAME", "CLIENT SETNAME me"]
        if self.random.random() < self.rare_share / 2:
            return self.script()
        return self.often([self.on_keys()], [*map(words_of, others)])

    def pipeline(self):
        others = ["DBSIZE", "EXEC", "DISCARD", "UNWATCH x", "WATCH", "MULTI x", "EXEC x", "KEYS"]
        others += [["KEYS", pattern] for pattern in self.random.sample(PATTERNS, 6)]
        others += [self.random.choice(["FLUSHDB", "FLUSHALL", "FLUSHDB ASYNC", "FLUSHDB x"])]
        return self.some(lambda: [self.often([self.queueable()], [*map(words_of, others)])], 30)

    def transaction(self):
        queued = self.some(lambda: [self.queueable()], 6)[self.random.random() < 0.05 :]
        if self.random.random() < 0.05:
            queued.append(words_of(self.random.choice(["MULTI", "WATCH a", "DISCARD x"])))
        return [[b"MULTI"], *queued, [self.often([b"EXEC"], [b"DISCARD"])]]

    def exchanges(self):
        """Return the next pipelines, each with the number of its connection."""
        self.vary()
        (number, first), *later = self._exchanges()
        loads, self.loads = self.loads, []
        database = self.random.choice(DATABASES)
        return [(number, loads + first), *later, (1, self.contents(database))]

    def _exchanges(self):
        kind = self.random.random()
        if kind < 0.15:
            return [(0, self.pipeline())]
        if kind < 0.25:
            return [(0, self.pipeline() + self.transaction() + self.pipeline())]
        if kind < 0.5:
            return [(0, self.burst())]
        if kind < 0.6:
            return [(0, [self.script()])]
        if kind < 0.8:
            return [(0, self.transaction())]
        # One command only: a key that is changed and changed back may count as unchanged.
        watch, change = words_of(["WATCH", *self.some(self.key)]), self.on_keys()
        return [(0, [watch]), (self.random.randrange(2), [change]), (0, self.transaction())]

    def contents(self, database):
        reads = [[name, key] for key in KEYS for name in ("GET", "PEXPIRETIME", "HGETALL")]
        return [words_of(command) for command in (["SELECT", database], *reads)]

    def chunks(self, commands):
        """Return the bytes of commands, whole or cut at random places."""
        stream = b"".join(map(encoded, commands))
        count = self.random.choice([0, 0, 0, 1, 4])
        return split(stream, [self.random.randrange(len(stream)) for _ in range(count)])


class HashCommands(Commands):
    """Mostly commands on hashes, alone and in transactions and scripts."""

    def __init__(self, seed):
        super().__init__(seed)
        frequent = [b"HSET", b"HINCRBY", b"HDEL", b"HGET", b"HGETALL"]
        self.mixes = [[*names, b"DEL", b"PEXPIRE"] for names in (frequent, frequent + ON_HASHES)]

    def name(self):
        return self.often(self.names, [b"SET", b"RENAME", b"COPY", b"DEL"])

    def pipeline(self):
        # No commands on all keys: a failover does not recover their replies.
        return self.some(lambda: [self.on_keys()], 30)


class HashScripts(HashCommands):
    """Mostly scripts on hashes, also with renames, and among direct commands."""

    def name(self):
        return self.random.choice([super().name()] * 5 + [b"RENAME", b"RENAMENX"])

    def _exchanges(self):
        if self.random.random() < 0.2:
            return super()._exchanges()
        return [(0, self.some(lambda: [self.often([self.script()], [self.on_keys()])], 6))]


def _message(failure):
    """Leave out the code of Vaylix, which an error has only if its command was direct."""
    return re.sub(r" \[ENG-\d+\]$", "", failure.text)


def is_same(command, ours, theirs, *, with_messages=False):
    name = command[0].upper().decode()
    if isinstance(ours, Failure) and isinstance(theirs, Failure):
        return _message(ours) == _message(theirs) if with_messages else ours.word == theirs.word
    if name in TOLERANCES and isinstance(ours, int) and isinstance(theirs, int) and theirs >= 0:
        return ours >= 0 and abs(ours - theirs) <= TOLERANCES[name]
    if name == "KEYS" and isinstance(ours, list) and isinstance(theirs, list):
        return sorted(ours) == sorted(theirs)
    return ours == theirs


def compare(commands, our_replies, their_replies, **options):
    queued = []
    for command, ours, theirs in zip(commands, our_replies, their_replies, strict=True):
        are_arrays = isinstance(ours, list) and isinstance(theirs, list)
        if are_arrays and command == [b"EXEC"]:
            compare(queued, ours, theirs, **options)
        elif are_arrays and isinstance(command, Script):
            count = len(command.calls)
            compare(command.calls, ours[:count], theirs[:count], **options)
            assert ours[count:] == theirs[count:], command
        else:
            assert is_same(command, ours, theirs, **options), (command, ours, theirs)
        queued = [*queued, command] if theirs == "QUEUED" else []


async def _replies(client, chunks, count):
    for chunk in chunks[:-1]:
        client.writer.write(chunk)
        # So that the server most likely reads the next one apart.
        await asyncio.sleep(0.001)
    client.writer.write(chunks[-1])
    return [await client.receive() for _ in range(count)]


async def compare_servers(
    seed, count, reference, others, *, with_messages=False, mix=Commands, halfway=None
):
    """Send `count` random exchanges to all servers, then compare all their keys.

    A server is a pair of connections. `others` has them by name. Odd seeds speak RESP3.
    `halfway` is called before the exchange in the middle.
    """
    commands, servers = mix(seed), [reference, *others.values()]

    async def exchange(number, sent):
        chunks = commands.chunks(sent)
        expected, *received = await asyncio.gather(
            *(_replies(server[number], chunks, len(sent)) for server in servers)
        )
        for name, replies in zip(others, received, strict=True):
            try:
                compare(sent, replies, expected, with_messages=with_messages)
            except (AssertionError, ValueError) as error:
                error.add_note(f"{name}, seed {seed}: {sent}\n{replies}\n{expected}")
                raise

    for server in servers:
        for client in server:
            # With the name already set: a queued SETNAME acts here, though EXEC may never come.
            hello = ["HELLO", 2 + seed % 2, "SETNAME", "me"]
            opening = await client.ask_all(hello, "SELECT 0", "FLUSHALL")
            assert not isinstance(opening[0], Failure)
            assert opening[1:] == ["OK", "OK"]
    for done in range(count):
        if halfway is not None and done == count // 2:
            halfway()
        for number, sent in commands.exchanges():
            await exchange(number, sent)
    for database in DATABASES:
        await exchange(1, [*commands.contents(database), [b"KEYS", b"*"]])
