"""What Redis libraries send for locks, limits and sessions, as checked programs for kvload.

The scripts are read from the libraries. Those for Node.js and Go are installed for that.
"""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import struct
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import redis
from _load import Figures, Target, put_load
from redis.lock import Lock

if TYPE_CHECKING:
    from collections.abc import Callable

FLEXIBLE = "rate-limiter-flexible@11.7.1"
REDIS_RATE = "github.com/go-redis/redis_rate/v10@v10.0.1"
HOUR = 3600
# No run reaches this limit, so each call of a rate limiter writes.
LIMIT = 10**8
# On one key, too: each holder of a lock has a token of its own.
PROGRAM_COUNT = 1000
BATCH_KEYS = 100


class Request(NamedTuple):
    """KEY, OTHER, TOKEN, FIELD, VALUE and SHA are filled in. A client waits after each step."""

    words: str
    # How the usual reply begins.
    usual: bytes
    ends_step: bool = True


def _sum_of_values(client: redis.Redis, keys: list[str]) -> int:
    return sum(int(value or 0) for value in client.mget(keys))


def _sum_of_lengths(client: redis.Redis, keys: list[str]) -> int:
    return sum(len(value or b"") for value in client.mget(keys))


def _sum_of_hours(client: redis.Redis, keys: list[str]) -> int:
    """At a rate of one an hour, each call of redis_rate lets its key live for an hour longer."""
    pipeline = client.pipeline(transaction=False)
    for key in keys:
        pipeline.ttl(key)
    return sum(round(seconds / HOUR) for seconds in pipeline.execute())


@dataclass(frozen=True)
class Program:
    """`count` reads from keys how often the program has run on them, if they show that."""

    requests: tuple[Request, ...]
    count: Callable[[redis.Redis, list[str]], int] | None = _sum_of_values
    script: Callable[[], str] | None = None
    # Sent for each key before a run.
    setup: str = ""
    # Whether a step needs the reply to the one before it. A pipeline then holds several programs.
    is_interleaved: bool = False


def _run(*command: str, directory: str) -> str:
    if shutil.which(command[0]) is None:
        sys.exit(f"{command[0]} is not installed; it fetches the library of a row with scripts")
    return subprocess.run(
        command, cwd=directory, check=True, stdout=subprocess.PIPE, text=True
    ).stdout


def _quoted(file: Path, before: str) -> str:
    """Return the text in backticks that follows `before`."""
    found = re.search(re.escape(before) + "`(.*?)`", file.read_text(encoding="utf-8"), re.DOTALL)
    return found[1] if found else sys.exit(f"{file} has no script behind {before!r}")


def _script_of_limits() -> str:
    return (files("limits") / "resources/redis/lua_scripts/incr_expire.lua").read_text("utf-8")


@cache
def _script_of_flexible() -> str:
    with tempfile.TemporaryDirectory() as directory:
        quiet = ("--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier")
        _run("npm", "install", *quiet, "--prefix", ".", FLEXIBLE, directory=directory)
        file = Path(directory, "node_modules/rate-limiter-flexible/lib/RateLimiterRedis.js")
        return _quoted(file, "incrTtlLuaScript = ").replace("\\\n", "")


@cache
def _script_of_redis_rate() -> str:
    with tempfile.TemporaryDirectory() as directory:
        module = json.loads(_run("go", "mod", "download", "-json", REDIS_RATE, directory=directory))
    return _quoted(Path(module["Dir"], "lua.go"), "allowN = redis.NewScript(")


PROGRAMS = {
    "counter": Program((Request("INCR KEY", b":"),)),
    "transaction": Program(
        (
            Request("MULTI", b"+OK", ends_step=False),
            Request("INCR KEY", b"+QUEUED", ends_step=False),
            Request(f"EXPIRE KEY {HOUR}", b"+QUEUED", ends_step=False),
            Request("EXEC", b"*2\r\n:"),
        )
    ),
    "append": Program((Request("APPEND KEY x", b":"),), _sum_of_lengths),
    "window": Program(
        (Request("INCR KEY", b":", ends_step=False), Request(f"EXPIRE KEY {HOUR} NX", b":"))
    ),
    "Lock of redis-py": Program(
        (
            Request(f"SET KEY TOKEN NX PX {1000 * HOUR}", b"+OK"),
            Request("EVALSHA SHA 1 KEY TOKEN", b":1\r\n"),
        ),
        count=None,
        script=lambda: Lock.LUA_RELEASE_SCRIPT,
        is_interleaved=True,
    ),
    "limits": Program((Request(f"EVALSHA SHA 1 KEY {HOUR} 1", b":"),), script=_script_of_limits),
    "rate-limiter-flexible": Program(
        (Request(f"EVALSHA SHA 1 KEY 1 {HOUR} {LIMIT} {HOUR}", b"*2\r\n:"),),
        script=_script_of_flexible,
    ),
    "redis_rate": Program(
        (Request(f"EVALSHA SHA 1 KEY {LIMIT} 1 {HOUR} 1", b"*4\r\n:1\r\n"),),
        _sum_of_hours,
        _script_of_redis_rate,
    ),
}
SCRIPTS = [name for name, program in PROGRAMS.items() if program.script]
SESSIONS = {
    "session": Program(
        (
            Request("HGETALL KEY", b"*20\r\n"),
            Request("HSET KEY field0 TOKEN", b":0\r\n", ends_step=False),
            Request(f"PEXPIRE KEY {1000 * HOUR}", b":1\r\n"),
        ),
        count=None,
        setup="HSET KEY" + "".join(f" field{number} {number:032}" for number in range(10)),
    ),
    "large hash": Program(
        (Request("HSET KEY FIELD VALUE", b":0\r\n"),),
        count=None,
        setup="HSET KEY" + "".join(f" {number:010} {number:020}" for number in range(1000)),
    ),
    "string session": Program(
        (
            Request("GET KEY", b"$32\r\n"),
            Request("SET KEY TOKEN", b"+OK", ends_step=False),
            Request(f"PEXPIRE KEY {1000 * HOUR}", b":1\r\n"),
        ),
        count=None,
        setup=f"SET KEY {0:032}",
    ),
    "limiter and session": Program(
        (
            *PROGRAMS["limits"].requests,
            Request("GET OTHER", b"$64\r\n"),
            Request(f"SETEX OTHER {HOUR} {'v' * 64}", b"+OK"),
        ),
        script=_script_of_limits,
        setup=f"SET OTHER {'v' * 64}",
    ),
}
PROGRAMS |= SESSIONS


def _words(text: str, key: str, **others: str) -> list[str]:
    filled = {"KEY": key, "OTHER": f"other:{key}", **others}
    return [filled.get(word, word) for word in text.split()]


def _encode(program: Program, keys: list[str]) -> bytes:
    """Return the file that kvload_programs.h describes."""

    def text(data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + data

    sha = hashlib.sha1(program.script().encode()).hexdigest() if program.script else ""
    parts = [struct.pack(">III", PROGRAM_COUNT, len(program.requests), program.is_interleaved)]
    parts += [struct.pack(">I", each.ends_step) + text(each.usual) for each in program.requests]
    for number in range(PROGRAM_COUNT):
        # Five programs share a field, so most writes change the size of the hash.
        length, field = divmod(number, PROGRAM_COUNT // 5)
        own = {"TOKEN": f"{number:032}", "FIELD": f"{field:010}", "VALUE": "v" * (10 + 5 * length)}
        for request in program.requests:
            words = _words(request.words, keys[number % len(keys)], SHA=sha, **own)
            bulks = "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
            parts.append(text(f"*{len(words)}\r\n{bulks}".encode()))
    return b"".join(parts)


def run_program(
    binary: Path, target: Target, shape: tuple[int, int], name: str, key_count: int, seconds: float
) -> Figures:
    """Run a program on so many keys; ends the benchmark unless replies and keys agree."""
    program = PROGRAMS[name]
    keys = [f"{name.replace(' ', '-')}:{key_count}:{number:04}" for number in range(key_count)]
    batches = [keys[first : first + BATCH_KEYS] for first in range(0, key_count, BATCH_KEYS)]
    file = binary.with_name("programs")
    file.write_bytes(_encode(program, keys))
    user, password = (target.user, target.password) if target.user else (None, None)
    with redis.Redis(
        target.host,
        int(target.port),
        target.database,
        username=user,
        password=password,
        socket_timeout=60,
        ssl=target.has_tls,
        ssl_cert_reqs="none",
    ) as client:
        if program.script:
            client.script_load(program.script())
        if program.setup:
            pipeline = client.pipeline(transaction=False)
            for key in keys:
                pipeline.pipeline_execute_command(*_words(program.setup, key))
            pipeline.execute()
        count = program.count or _sum_of_lengths
        before = sum(count(client, batch) for batch in batches)
        run = put_load(
            binary, target, shape, "programs", keys=1, seconds=seconds, program_file=file
        )
        counted = sum(count(client, batch) for batch in batches) - before
    if program.count:
        is_right = {*run.usual_replies, counted} == {run.requests // len(program.requests)}
    elif program.setup:
        is_right = sum(run.usual_replies) == run.requests
    else:
        # Each lock that was acquired was released, and none is left.
        acquired, released = run.usual_replies
        is_right = acquired == released > 0 and counted == 0
    if run.errors or not is_right:
        sys.exit(f"{name} at port {target.port}: the keys count {counted} after {run}")
    return run
