"""`backup > FILE` and `restore < FILE`: dumps of any size on the standard streams."""

from __future__ import annotations

import os
import sys
import time
from contextlib import ExitStack, closing, suppress
from typing import TYPE_CHECKING, Final, TypeVar

from vaylix_client._base.forks import random_fraction
from vaylix_client._call import unexpected
from vaylix_client._commands import dumps
from vaylix_client._connection.steps import Runtime, Send
from vaylix_client.blocking._driver import run_steps
from vaylix_client.errors import ServerError
from vaylix_client.shell._progress import progress_bar
from vaylix_client.shell._screen import as_reply
from vaylix_client.shell._signals import exit_on_termination
from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_protocol.internal import say

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from vaylix_client._connection.steps import Request, Steps
    from vaylix_client.internal.reach import DumpCheck
    from vaylix_client.shell._screen import Screen
    from vaylix_protocol import BackupVerify, Command, Reply, Restore, RestoreCheck


T = TypeVar("T")
_RUNTIME: Final = Runtime(time.monotonic, time.monotonic, random_fraction, lambda: False, None)


def download(
    exchange: Callable[[Command], Reply], screen: Screen, check: DumpCheck
) -> ErrorReply | None:
    """Write a dump to the output, or return the refusal. Raise what `exchange` raises."""
    advance: Callable[[int], None] | None = None
    shown = 0

    def write_part(data: bytes) -> None:
        check.see(data)
        write(data)

    def progress(keys: int, keys_expected: int | None) -> None:
        nonlocal advance, shown
        # The first part tells the length. A dump of one part needs no bar.
        advance = advance or bar.enter_context(
            progress_bar("Fetching keys", keys_expected, is_hidden=keys == keys_expected)
        )
        advance(keys - shown)
        shown = keys

    try:
        with exit_on_termination(), screen.long_value() as write, ExitStack() as bar:
            _run(dumps.download(_RUNTIME, write_part, progress), exchange)
    except ServerError as error:
        return as_reply(error)
    return None


def upload(
    exchange: Callable[[Command], Reply],
    kind: type[Restore | RestoreCheck | BackupVerify],
    blocks: Iterator[bytes],
    check: DumpCheck,
) -> Reply:
    """Send the dump of the standard input, and return the reply. Raise what `exchange` raises."""
    try:
        with closing(_with_progress(blocks, check)) as shown:
            return _run(dumps.upload(_RUNTIME, shown, kind, _unless_rate_limited), exchange)
    except ServerError as error:
        return as_reply(error)


def _with_progress(blocks: Iterator[bytes], check: DumpCheck) -> Generator[bytes, None, None]:
    size = None
    with suppress(OSError):
        size = os.fstat(sys.stdin.fileno()).st_size or None
    is_small = size is not None and size < dumps.BLOCK_BYTES
    with progress_bar("Sending bytes", size, is_hidden=is_small) as advance:
        sent = 0
        for block in blocks:
            check.see(block)
            yield block
            advance(len(block))
            sent += len(block)
        # The final newline is not sent.
        advance((size or sent) - sent)
    if not is_small and sys.stderr is not None and sys.stderr.isatty():
        say("Sent. The server reads the dump now; Ctrl-C does not stop it.")


def _unless_rate_limited(reply: Reply) -> Reply:
    if isinstance(reply, ErrorReply) and reply.code == ErrorCode.RATE_LIMITED.code:
        raise unexpected(reply)
    return reply


def _run(steps: Steps[T], exchange: Callable[[Command], Reply]) -> T:
    def perform(step: Request) -> object:
        assert isinstance(step, Send)
        return step.call.result(exchange(step.call.command))

    return run_steps(steps, perform)
