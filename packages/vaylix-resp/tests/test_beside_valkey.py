"""Seeded random commands, transactions and pipelines get the replies that a real Valkey gives.

The commands avoid the differences in redis-commands.md. Their expiries have passed, or lie far
in the future and far from each other, so that no reply depends on the speed of the machine.
"""

import platform
import random
import time

import pytest

import vaylix_protocol as vtp
from support.resp import Failure, evaluated, serve_resp, serve_valkey, words_of
from vaylix_resp._commands import COMMANDS, Excerpt
from vaylix_resp._commands.databases import stored_key, with_stored_keys
from vaylix_resp._wire.values import Error, Status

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


class Commands:
    """Random commands, most of them valid."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.now = int(time.time())
        self.steps = iter(self.random.sample(range(1, 1_000_000), 100_000))

    def often(self, usual, rare):
        return self.random.choice(usual if self.random.random() < 0.85 else rare)

    def some(self, make, most=3):
        return [word for _ in range(self.random.randint(1, most)) for word in make()]

    def key(self):
        return [self.random.choice(KEYS)]

    def value(self):
        return [self.random.choice(self.often([TEXTS, INTEGERS], [FLOATS, ODD_INTEGERS]))]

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
        key, value = self.key, self.value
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
            "INCRBYFLOAT": lambda: [*key(), self.often(FLOATS, INTEGERS + ODD_INTEGERS)],
            "RENAME RENAMENX": lambda: key() + key(),
            "COPY": lambda: key() + key() + self.options("REPLACE", "replace", *DB_OPTIONS),
            "MOVE": lambda: [*key(), self.random.choice(DATABASES)],
        }.items():
            if name in names.split():
                return make()
        return key()

    def on_keys(self):
        name = self.random.choice([*COMMANDS, *[b"SET"] * 6, b"MSET"]).decode()
        operands = self.operands(name)
        fault = self.random.random()
        if fault < 0.03:
            operands.pop()
        elif fault < 0.06:
            operands.append(self.random.choice(["EX", "a", "NX"]))
        return words_of([self.random.choice([name, name.lower()]), *operands])

    def queueable(self):
        others = ["PING", "PING hello", "ECHO x", "ECHO", "SELECT 16", "SELECT x"]
        others += [f"SELECT {number}" for number in DATABASES]
        others += ["UNWATCH", "NOSUCH x", "CLIENT GETNAME", "CLIENT SETNAME me"]
        return words_of(self.often([self.on_keys()], others))

    def pipeline(self):
        others = ["DBSIZE", "EXEC", "DISCARD", "UNWATCH x", "WATCH", "MULTI x", "EXEC x", "KEYS"]
        others += [["KEYS", pattern] for pattern in self.random.sample(PATTERNS, 6)]
        others += [self.random.choice(["FLUSHDB", "FLUSHALL", "FLUSHDB ASYNC", "FLUSHDB x"])]
        return self.some(lambda: [words_of(self.often([self.queueable()], others))], 30)

    def transaction(self):
        queued = self.some(lambda: [self.queueable()], 6)[self.random.random() < 0.05 :]
        if self.random.random() < 0.05:
            queued.append(self.random.choice(["MULTI", "WATCH a", "DISCARD x"]))
        return [words_of(one) for one in ("MULTI", *queued, self.often(["EXEC"], ["DISCARD"]))]

    def exchanges(self):
        """Return the next pipelines, each with the number of its connection."""
        kind = self.random.random()
        if kind < 0.3:
            return [(0, self.pipeline())]
        if kind < 0.45:
            return [(0, self.pipeline() + self.transaction() + self.pipeline())]
        if kind < 0.7:
            return [(0, self.transaction())]
        # One command only: a key that is changed and changed back may count as unchanged.
        watch, change = words_of(["WATCH", *self.some(self.key)]), self.on_keys()
        return [(0, [watch]), (self.random.randrange(2), [change]), (0, self.transaction())]


def is_same(command, ours, theirs):
    name = command[0].upper().decode()
    if isinstance(ours, Failure) and isinstance(theirs, Failure):
        return ours.word == theirs.word
    if name in TOLERANCES and isinstance(ours, int) and isinstance(theirs, int) and theirs >= 0:
        return ours >= 0 and abs(ours - theirs) <= TOLERANCES[name]
    if name == "KEYS" and isinstance(ours, list) and isinstance(theirs, list):
        return sorted(ours) == sorted(theirs)
    return ours == theirs


def compare(commands, our_replies, their_replies):
    queued = []
    for command, ours, theirs in zip(commands, our_replies, their_replies, strict=True):
        if command == [b"EXEC"] and isinstance(ours, list) and isinstance(theirs, list):
            compare(queued, ours, theirs)
        else:
            assert is_same(command, ours, theirs), (command, ours, theirs, commands)
        queued = [*queued, command] if theirs == "QUEUED" else []


def contents(database):
    reads = [[name, key] for key in KEYS for name in ("GET", "PEXPIRETIME")]
    return [words_of(command) for command in (["SELECT", database], *reads)]


async def scanned(client, pattern):
    cursor, keys = b"0", set()
    while True:
        cursor, page = await client.ask(["SCAN", cursor, "MATCH", pattern, "COUNT", 3])
        keys.update(page)
        if cursor == b"0":
            return keys


@pytest.mark.parametrize(("version", "seed"), [(2, 1), (3, 2)])
async def test_commands_transactions_and_pipelines_get_the_replies_of_valkey(
    tmp_path, version, seed
):
    commands = Commands(seed)
    async with serve_valkey() as valkey, serve_resp(tmp_path) as server:
        ours = [await server.login(), await server.login()]
        theirs = [await valkey.connect(), await valkey.connect()]
        for client in ours + theirs:
            assert not isinstance(await client.ask(["HELLO", version]), Failure)
        for _ in range(300):
            for number, sent in [
                *commands.exchanges(),
                (1, contents(commands.random.choice(DATABASES))),
            ]:
                expected = await theirs[number].ask_all(*sent)
                compare(sent, await ours[number].ask_all(*sent), expected)
        for database in DATABASES:
            for client in (ours[0], theirs[0]):
                await client.ask_all(["SELECT", database], *(["SET", key, "v"] for key in KEYS))
            for pattern in PATTERNS:
                assert await scanned(ours[0], pattern) == await scanned(theirs[0], pattern), pattern


def as_received(value):
    if isinstance(value, Error):
        return Failure(value.text)
    return value.text if isinstance(value, Status) else value


async def test_an_excerpt_gives_the_replies_of_valkey_with_the_same_messages():
    commands = Commands(3)
    keys = [stored_key(each, key) for each in DATABASES for key in words_of([*KEYS, "EX", "NX"])]
    items = [vtp.Item(key, None, 0, 0) for key in keys]
    excerpt = Excerpt(items, commands.now * 1000)
    async with serve_valkey() as valkey:
        client = await valkey.connect()
        for _ in range(100):
            sent = [commands.on_keys() for _ in range(100)] + contents(0)[1:]
            for command, theirs in zip(sent, await client.ask_all(*sent), strict=True):
                ours = as_received(evaluated(excerpt, with_stored_keys(0, command)))
                assert is_same(command, ours, theirs), (command, ours, theirs)
                if isinstance(theirs, Failure):
                    assert ours.text.startswith(theirs.text.partition(" (")[0]), command
