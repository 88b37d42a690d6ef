"""Every kind of client behind one interface: a request is a list of calls on numbers.

`run` returns the outcome of each call: its number, or a `Failure`. A missing key reads as 0.
"""

from __future__ import annotations

import asyncio
import base64
import json
import sys
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from support import resp
from support.client_kinds import MAKERS, call, commit
from support.http_port import HttpClient, operation
from vaylix_client import errors
from vaylix_protocol import ErrorCode

HOST = "127.0.0.1"
USER, PASSWORD = "vaylix", "secret"
SHELL = Path(sys.executable).with_name("vaylix-client")
# A busy machine may need several elections.
PATIENT = {"connect_timeout_seconds": 40.0, "call_timeout_seconds": 60.0}
LINE_BYTES_MAX = 1024 * 1024
CONNECTION_LOST = "connection lost"
# A client should raise only the first. The other is reported like any error.
_RAISED = (errors.ClientError, OSError)
_BROKEN = (OSError, asyncio.IncompleteReadError)
_UNKNOWN_CODES = {code.code for code in ErrorCode if code.outcome_unknown}

# Redis commands on a second key, with their replies. The transaction goes on after the failure.
_ASIDE = {
    "SET {} x": "OK",
    "INCR {}": resp.Failure("ERR value is not an integer or out of range"),
    "APPEND {} y": 2,
    "SETRANGE {} 2 z": 3,
    "EXPIRE {} 3600 NX": 1,
    "EXPIRE {} 7200 LT": 0,
    "GETDEL {}": b"xyz",
}


class Call(NamedTuple):
    """GET, INCR, SET, or a listing of one key. `number` is what SET writes, or what the key has."""

    verb: str
    key: str
    number: int
    size: int = 0

    @property
    def value(self) -> bytes:
        return (b"%d" % self.number).ljust(self.size, b".")

    @property
    def arguments(self) -> tuple:
        return (self.key, self.value) if self.verb == "set" else (self.key,)

    @property
    def is_write(self) -> bool:
        return self.verb in {"incr", "set"}

    def outcome(self, result) -> int:
        if self.verb == "read_prefix_page":
            return number_of(result.items[0].value) if result.items else 0
        return self.number if self.verb == "set" else number_of(result)


@dataclass(frozen=True)
class Failure:
    """An error as the client reports it. If it is certain, it says that nothing has happened."""

    name: str
    text: str
    is_certain: bool


CANCELLED = Failure("cancelled", "", is_certain=False)


class WrongResultError(Exception):
    """An answer that contradicts what the cluster has done."""


def number_of(value) -> int:
    return int(value.rstrip(b".") if isinstance(value, bytes) else value or 0)


def url_of(ports) -> str:
    return f"vaylix://{USER}:{PASSWORD}@" + ",".join(f"{HOST}:{port}" for port in ports)


class PythonClient:
    """A client or a pool. It gives a call up after `give_up_seconds`, as its users would."""

    protocol = "vtp2"
    forms = ("single", "pipeline", "listing", "transaction", "atomic")

    def __init__(self, kind: str, *, give_up_seconds: float | None = None) -> None:
        self.name = kind
        self.gives_up = give_up_seconds is not None
        self._options = dict(PATIENT)
        self._cancel_seconds = None
        self._client = None
        if self.gives_up:
            self._options["late_reply_seconds"] = give_up_seconds / 2
            if kind.startswith("asyncio"):
                self._cancel_seconds = give_up_seconds
            else:
                self._options["call_timeout_seconds"] = give_up_seconds

    async def open(self, ports) -> Failure | None:
        try:
            self._client = await call(MAKERS[self.name], url_of(ports), **self._options)
        except _RAISED as error:
            return _failure_of(error)
        return None

    async def close(self) -> None:
        if self._client is not None:
            client, self._client = self._client, None
            await call(client.close)

    async def run(self, form: str, calls: list[Call]) -> list[int | Failure]:
        if form != "single":
            return await self._run_block(form, calls)
        (only,) = calls
        method = getattr(self._client, only.verb)
        limit = asyncio.timeout(self._cancel_seconds)
        try:
            async with limit:
                started = method if self._cancel_seconds else partial(call, method)
                return [only.outcome(await started(*only.arguments))]
        except _RAISED as error:
            return [CANCELLED if limit.expired() else _failure_of(error)]

    async def _run_block(self, form: str, calls: list[Call]) -> list[int | Failure]:
        is_pipeline = form in {"pipeline", "listing"}
        block = self._client.pipeline() if is_pipeline else self._client.transaction()
        if form == "atomic":
            block.check_value(calls[0].key, calls[0].value if calls[0].number else None)
        pending = [getattr(block, each.verb)(*each.arguments) for each in calls]
        failure = None
        try:
            await commit(block)
        except errors.ClientError as error:
            failure = _failure_of(error)
        except OSError as error:
            return [_failure_of(error)] * len(calls)
        outcomes = []
        for each, result in zip(calls, pending, strict=True):
            try:
                outcomes.append(each.outcome(result.result()))
            except _RAISED as error:
                outcomes.append(_failure_of(error))
        may_have_written = any(
            each.is_write and not (isinstance(outcome, Failure) and outcome.is_certain)
            for each, outcome in zip(calls, outcomes, strict=True)
        )
        if failure is not None and failure.is_certain and may_have_written:
            raise WrongResultError(f"a block that has written raises {failure.text}: {outcomes}")
        return outcomes


def _failure_of(error: errors.ClientError | OSError) -> Failure:
    is_unknown = isinstance(error, errors.OutcomeUnknownError)
    is_certain = isinstance(error, errors.ClientError) and not is_unknown
    return Failure(type(error).__name__, str(error), is_certain)


class Shell:
    """A process of `vaylix-client` that gets its lines through a pipe."""

    name = "shell"
    protocol = "vtp2"
    forms = ("single", "transaction")
    gives_up = False
    _process = None

    async def open(self, ports) -> Failure | None:
        self._process = await asyncio.create_subprocess_exec(
            *(SHELL, "--url", url_of(ports), "--output", "jsonl"),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            limit=LINE_BYTES_MAX,
        )
        (reply,) = await self._ask(["ping"])
        return self._failure_of(reply)

    async def close(self) -> None:
        if self._process is not None:
            process, self._process = self._process, None
            with suppress(ProcessLookupError):
                process.kill()
            await process.communicate()

    async def run(self, form: str, calls: list[Call]) -> list[int | Failure]:
        lines = [
            f"{each.verb} {each.key} {each.value.decode() if each.verb == 'set' else ''}"
            for each in calls
        ]
        replies = await self._ask(lines if form == "single" else ["multi", *lines, "exec"])
        for reply in reversed(replies):
            if failure := self._failure_of(reply):
                return [failure] * len(calls)
        results = replies[-1].get("results", replies)
        return [
            each.outcome(str(result.get("value", 0)).encode())
            for each, result in zip(calls, results, strict=True)
        ]

    async def _ask(self, lines: list[str]) -> list[dict]:
        self._process.stdin.write("".join(f"{line}\n" for line in lines).encode())
        ended = {"type": "error", "code": CONNECTION_LOST, "message": "outcome unknown"}
        printed = [await self._process.stdout.readline() for _ in lines]
        return [json.loads(line) if line else ended for line in printed]

    def _failure_of(self, reply: dict) -> Failure | None:
        if reply["type"] != "error":
            return None
        is_unknown = reply["code"] in _UNKNOWN_CODES or "unknown" in reply["message"]
        return Failure(reply["code"], reply["message"], is_certain=not is_unknown)


class _PlainClient:
    """One connection to one node. It repeats nothing, so it shows each error of the server."""

    gives_up = False
    _wire = None

    async def open(self, ports) -> Failure | None:
        (port,) = ports
        try:
            await self._begin(*await asyncio.open_connection(HOST, port))
        except _BROKEN as error:
            return Failure(CONNECTION_LOST, repr(error), is_certain=True)
        return None

    async def close(self) -> None:
        if self._wire is not None:
            wire, self._wire = self._wire, None
            wire.writer.transport.abort()

    async def run(self, form: str, calls: list[Call]) -> list[int | Failure]:
        try:
            return await self._run(form, calls)
        except _BROKEN as error:
            return [Failure(CONNECTION_LOST, repr(error), is_certain=False)] * len(calls)

    def _failure_of(self, text: str) -> Failure:
        is_unknown = "outcome unknown" in text
        return Failure("outcome unknown" if is_unknown else "refused", text, not is_unknown)


def _redis_command(call: Call) -> list:
    if not call.key.endswith("/hash"):
        return [call.verb, *call.arguments]
    return ["HINCRBY", call.key, "n", 1] if call.verb == "incr" else ["HGET", call.key, "n"]


def _block_of(form: str, commands: list[list]) -> list[list]:
    """Return a transaction or a script that runs commands on one key."""
    key = commands[0][1]
    calls = ", ".join(f"redis.call{tuple(command)}" for command in commands)
    calls = calls.replace(repr(key), "KEYS[1]")
    script = ["EVAL", f"return {{{calls}}}", 1, key]
    if form in {"atomic", "script"}:
        return [script]
    if form == "queued script":
        commands = [script]
    elif form == "failing transaction":
        commands = [*(each.format(f"{key}/text") for each in _ASIDE), *commands]
    watch = [["WATCH", key]] * (form == "watched transaction")
    return [*watch, ["MULTI"], *commands, ["EXEC"]]


def _results_of(form: str, reply) -> list:
    """Return the results of the commands that `_block_of` was given."""
    if not isinstance(reply, list):
        raise WrongResultError(f"the only writer of a key gets {reply}")
    if form == "failing transaction":
        aside, reply = reply[: len(_ASIDE)], reply[len(_ASIDE) :]
        if aside != list(_ASIDE.values()):
            raise WrongResultError(f"{list(_ASIDE)} give {aside}")
    if form == "queued script":
        return _results_of("script", reply[0])
    return reply


class RedisClient(_PlainClient):
    name = "Redis"
    protocol = "resp"
    transactions = ("transaction", "transactions", "failing transaction", "watched transaction")
    scripts = ("atomic", "scripts", "queued script")
    forms = ("single", "pipeline", *transactions, *scripts)

    async def _begin(self, reader, writer) -> None:
        self._wire = resp.RespClient(reader, writer)
        assert await self._wire.ask(["AUTH", USER, PASSWORD]) == "OK"

    async def _run(self, form: str, calls: list[Call]) -> list[int | Failure]:
        commands = [_redis_command(each) for each in calls]
        if form in {"transactions", "scripts"}:
            blocks = [_block_of(form[:-1], [each]) for each in commands]
        elif form in {"single", "pipeline"}:
            blocks = [[each] for each in commands]
        else:
            blocks = [_block_of(form, commands)]
        self._wire.send(*(command for block in blocks for command in block))
        replies = []
        for block in blocks:
            received = [await self._wire.receive() for _ in block]
            # The first error is the cause of an EXECABORT.
            reply = next(
                (each for each in received if isinstance(each, resp.Failure)), received[-1]
            )
            if form in {"single", "pipeline"} or isinstance(reply, resp.Failure):
                replies += [reply] * (len(calls) // len(blocks))
            else:
                replies += _results_of(form, reply)
        return [
            self._failure_of(reply.text) if isinstance(reply, resp.Failure) else each.outcome(reply)
            for each, reply in zip(calls, replies, strict=True)
        ]


class ConsulClient(_PlainClient):
    """The API has no INCR. A check-and-set stands for it, which fails if it is applied again."""

    name = "HTTP"
    protocol = "consul"
    forms = ("single", "transaction")

    async def _begin(self, reader, writer) -> None:
        self._wire = HttpClient(reader, writer, f"{USER}:{PASSWORD}")

    async def _run(self, form: str, calls: list[Call]) -> list[int | Failure]:
        key, verbs = calls[0].key, [each.verb for each in calls]
        if verbs == ["set"]:
            reply = await self._wire.ask(f"PUT kv/{key}", calls[0].value)
            return [calls[0].number if reply.status == 200 else self._refusal(reply)]
        reply = await self._wire.ask(f"GET kv/{key}")
        if reply.status not in {200, 404}:
            return [Failure("refused", reply.body.decode(), is_certain=True)] * len(calls)
        entry = reply.json[0] if reply.status == 200 else {"Value": "", "ModifyIndex": 0}
        old, index = number_of(base64.b64decode(entry["Value"]) or 0), entry["ModifyIndex"]
        if verbs == ["get"]:
            return [old]
        new = b"%d" % (old + 1)
        if form == "single":
            reply = await self._wire.ask(f"PUT kv/{key}?cas={index}", new)
        else:
            operations = [operation("cas", key, new, Index=index), operation("get", key)]
            reply = await self._wire.ask("PUT txn", operations)
        if reply.status == 409 or reply.body.strip() == b"false":
            raise WrongResultError(f"a check-and-set of the only writer of {key} fails")
        if reply.status != 200:
            return [self._refusal(reply)] * len(calls)
        if form == "single":
            return [old + 1]
        return [old, old + 1, int(base64.b64decode(reply.json["Results"][1]["KV"]["Value"]))]

    def _refusal(self, reply) -> Failure:
        return self._failure_of(reply.body.decode())
