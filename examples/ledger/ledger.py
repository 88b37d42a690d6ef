"""A ledger in SQLite, replicated by vaylix-node. It reads commands from its standard input."""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import sqlite3
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING

from vaylix_node import (
    Node,
    NotAppliedError,
    OutcomeUnknownError,
    PersistentStateMachine,
    ReadTimeoutError,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

SCHEMA = """
PRAGMA journal_mode = WAL;
-- The node syncs its log, and applies again what a power cut takes from this file.
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS progress AS SELECT 0 AS applied_index;
CREATE TABLE IF NOT EXISTS accounts (name TEXT PRIMARY KEY, balance INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS transfers (
    id TEXT PRIMARY KEY, at REAL, source TEXT, target TEXT, amount INTEGER, memo TEXT,
    outcome TEXT NOT NULL, repeats INTEGER NOT NULL DEFAULT 0
);
INSERT OR IGNORE INTO accounts VALUES ('bank', 1000000000);
"""
AMOUNT_MAX = 1_000_000_000
MEMO_LENGTH_MAX = 140
LINE_BYTES_MAX = 2 * 1024 * 1024
COMMANDS_MAX = 1024
# A slow terminal must not block the node. One thread keeps the answers apart.
OUTPUT = ThreadPoolExecutor(1)


class Ledger(PersistentStateMachine[str]):
    """The state machine. Each transaction stores its log index, so a start continues there."""

    def __init__(self, path: str = ":memory:") -> None:
        self.database = sqlite3.connect(path)
        self.database.executescript(SCHEMA)

    def applied_index(self) -> int:
        """Return the index of the last transaction."""
        return int(self.database.execute("SELECT applied_index FROM progress").fetchone()[0])

    def apply(self, command: bytes, index: int) -> str:
        """Execute a transfer, once for each id. A rejection is a result, not an exception."""
        transfer_id, at, source, target, amount, memo = json.loads(command)
        with self.database as database:
            database.execute("UPDATE progress SET applied_index = ?", (index,))
            repeat = "UPDATE transfers SET repeats = repeats + 1 WHERE id = ? RETURNING outcome"
            if known := database.execute(repeat, (transfer_id,)).fetchall():
                return str(known[0][0])
            debit = "UPDATE accounts SET balance = balance - ? WHERE name = ? AND balance >= ?"
            outcome = "rejected"
            if database.execute(debit, (amount, source, amount)).rowcount:
                outcome = "done"
                database.execute(
                    "INSERT INTO accounts VALUES (?, ?) "
                    "ON CONFLICT (name) DO UPDATE SET balance = balance + excluded.balance",
                    (target, amount),
                )
            row = (transfer_id, at, source, target, amount, memo[:MEMO_LENGTH_MAX], outcome)
            database.execute("INSERT INTO transfers VALUES (?, ?, ?, ?, ?, ?, ?, 0)", row)
            return outcome

    def snapshot(self) -> Iterator[bytes]:
        """Yield row by row. No command is applied meanwhile, so the rows are of one state."""
        for table in ("accounts", "transfers"):
            for row in self.rows(table):
                yield json.dumps([table, *row]).encode()

    def restore(self, chunks: Iterator[bytes], index: int) -> None:
        """Replace all rows."""
        with self.database as database:
            database.execute("UPDATE progress SET applied_index = ?", (index,))
            database.execute("DELETE FROM accounts")
            database.execute("DELETE FROM transfers")
            for table, *row in map(json.loads, chunks):
                marks = ", ".join("?" * len(row))
                database.execute(f"INSERT INTO {table} VALUES ({marks})", row)  # noqa: S608

    def rows(self, table: str) -> sqlite3.Cursor:
        """Return the rows of one of the two tables, oldest first."""
        return self.database.execute(f"SELECT * FROM {table} ORDER BY rowid")  # noqa: S608


async def execute(node: Node[str], ledger: Ledger, words: list[str], seconds: float) -> str:
    """Return the answer to a command."""
    match words:
        # The input is checked here: a command that `apply` cannot handle would stop all nodes.
        case ["transfer", transfer_id, source, target, amount, *memo] if is_amount(amount):
            # The time is in the command, so that all nodes store the same one.
            transfer = [transfer_id, time.time(), source, target, int(amount), " ".join(memo)]
            return await node.propose(json.dumps(transfer).encode(), timeout_seconds=seconds)
        case ["show", "accounts" | "transfers" as table]:
            await node.read_barrier(timeout_seconds=seconds)
            return json.dumps(ledger.rows(table).fetchall())
        case ["show", "leader"]:
            return node.leader or "none"
        case ["add", node_id, address]:
            await node.add_member(node_id, address, wait_for_vote=True)
        case ["remove", node_id]:
            await node.remove_member(node_id)
        case _:
            raise ValueError("see README.md for the commands")
    return json.dumps(node.members)


def is_amount(text: str) -> bool:
    """Return whether this is a number that can be transferred."""
    return text.isdecimal() and int(text) <= AMOUNT_MAX


async def answer(node: Node[str], ledger: Ledger, words: list[str], seconds: float) -> None:
    """Print the first two words of a command, and its answer."""
    try:
        text = await execute(node, ledger, words, seconds)
    except (NotAppliedError, ReadTimeoutError, ValueError) as error:
        text = f"failed ({error})"
    except OutcomeUnknownError as error:
        text = f"unknown ({error})"
    show = partial(print, f"{' '.join(words[:2])}: {text}", flush=True)
    await asyncio.get_running_loop().run_in_executor(OUTPUT, show)


def read_input(loop: asyncio.AbstractEventLoop, lines: asyncio.Queue[bytes]) -> None:
    """Pass on each line, and an empty one at the end.

    This runs in a thread: asyncio would make a terminal non-blocking, for the output, too.
    """
    # The exit of the program would wait for the lock of `sys.stdin`.
    with os.fdopen(os.dup(sys.stdin.fileno()), "rb") as file:
        while line := file.readline(LINE_BYTES_MAX):
            rest = line
            while len(rest) == LINE_BYTES_MAX and not rest.endswith(b"\n"):
                line, rest = b"overlong line", file.readline(LINE_BYTES_MAX)
            asyncio.run_coroutine_threadsafe(lines.put(line), loop).result()
    asyncio.run_coroutine_threadsafe(lines.put(b""), loop)


async def serve(options: argparse.Namespace) -> None:
    """Run a node until the input ends. Commands run concurrently, so they share syncs."""
    ledger = Ledger(f"ledger-{options.name}.sqlite")
    node = Node(
        ledger,
        directory=f"ledger-{options.name}",
        node_id=options.name,
        peers=dict(peer.split("=", 1) for peer in options.peers),
        listen=options.listen,
        secret=os.environ["LEDGER_SECRET"],
    )
    lines: asyncio.Queue[bytes] = asyncio.Queue(16)
    slots, loop = asyncio.Semaphore(COMMANDS_MAX), asyncio.get_running_loop()
    async with node, asyncio.TaskGroup() as tasks:
        threading.Thread(target=read_input, args=(loop, lines), daemon=True).start()
        while line := await lines.get():
            await slots.acquire()
            words = line.decode(errors="replace").split()
            task = tasks.create_task(answer(node, ledger, words, options.timeout))
            task.add_done_callback(lambda _task: slots.release())
    ledger.database.close()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name")
    parser.add_argument("peers", nargs="*", metavar="NAME=HOST:PORT")
    parser.add_argument("--listen", metavar="HOST:PORT")
    parser.add_argument("--timeout", type=float, default=10.0, metavar="SECONDS")
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    asyncio.run(serve(parser.parse_args()))
