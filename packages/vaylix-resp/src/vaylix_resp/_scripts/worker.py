"""The process that runs scripts. It ends when its socket closes, and so with the server."""

from __future__ import annotations

import codecs
import mmap
import os
import signal
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Final

from vaylix_resp._scripts.calls import ENCODE, PythonRunner, error_reply
from vaylix_resp._scripts.confinement import confine
from vaylix_resp._scripts.interpreter import Interpreter, LimitError
from vaylix_resp._scripts.messages import (
    CALLS_MAX,
    HEADER,
    OUT_OF_MEMORY,
    OUTCOME_BYTES_MAX,
    POSITION_BYTES,
    Outcome,
    frame,
)
from vaylix_resp._scripts.native_calls.runner import (
    USUAL_BATCH_END,
    NativeRunner,
    new_native_runner,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_resp._wire.values import Value

_SOCKET: Final = 0
_POSITION_FILE: Final = 1


class Worker:
    """Answers batches, the usual ones in native code if that is available.

    `position` is the shared number that names the running call. `set_timer` takes the seconds after
    which the process must end, or 0 for never.
    """

    def __init__(self, position: memoryview, set_timer: Callable[[float], object]) -> None:
        # How many commands the Python table has got. Tests tell the forms apart by it.
        self.table_call_count = 0
        self._position = position
        self._set_timer = set_timer
        interpreter = Interpreter(self._command)
        self._python = PythonRunner(interpreter, position, set_timer)
        self._usual = new_native_runner(interpreter, position, set_timer) or self._python
        self._runner: PythonRunner | NativeRunner = self._python

    def answer(self, batch: bytes) -> bytes:
        """Return the framed `Outcome` of an encoded `Batch`; raises MemoryError."""
        is_usual = batch.endswith(USUAL_BATCH_END)
        self._runner = self._usual if is_usual else self._python
        count, began_at = CALLS_MAX, monotonic()
        while True:
            try:
                parts = self._runner.run(batch, count, began_at)
                if (size := sum(map(len, parts))) <= OUTCOME_BYTES_MAX:
                    return b"".join([HEADER.pack(size), *parts])
                text = "ERR the script writes too much"
            except LimitError as error:
                self._set_timer(0)
                text = str(error)
            # The writes of this call must not count. So the calls before it run again without it,
            # and it is the first of the next batch.
            count = self._position[0]
            if not count:
                reported = () if is_usual else tuple(self._python.reported)
                outcome = Outcome([error_reply(text)], reported, (), monotonic() - began_at)
                return frame(ENCODE(outcome))

    def _command(self, given: list[bytes]) -> Value:
        self.table_call_count += 1
        return self._runner.command(given)


def main() -> None:
    """Serve the socket that is the standard input. The standard output is the shared file."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    # For `client_key`. A confined process cannot import the codec.
    codecs.lookup("unicode_escape")
    position = memoryview(mmap.mmap(_POSITION_FILE, POSITION_BYTES)).cast("q")
    # The default action of the signal ends the process, also inside a C function or a pcall.
    worker = Worker(position, partial(signal.setitimer, signal.ITIMER_REAL))
    with open(_SOCKET, "rb", closefd=False) as source:
        _send(frame(bytes([confine()])))
        while header := source.read(HEADER.size):
            try:
                message = worker.answer(source.read(*HEADER.unpack(header)))
            except MemoryError:
                os._exit(OUT_OF_MEMORY)
            position[0] = 0
            _send(message)


def _send(message: bytes) -> None:
    rest = memoryview(message)
    while rest:
        rest = rest[os.write(_SOCKET, rest) :]
