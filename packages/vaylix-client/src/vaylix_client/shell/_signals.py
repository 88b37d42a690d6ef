"""Signals that ask a command to end, while it has something to clean up."""

from __future__ import annotations

import signal
from contextlib import ExitStack, contextmanager
from threading import current_thread, main_thread
from typing import TYPE_CHECKING, NoReturn

from vaylix_client._base.platform import TERMINATION_SIGNALS

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def exit_on_termination() -> Iterator[None]:
    """Let SIGHUP and SIGTERM raise `SystemExit`, unless they are ignored or handled."""
    with ExitStack() as stack:
        for number in TERMINATION_SIGNALS:
            # Only the main thread can handle signals.
            if signal.getsignal(number) is signal.SIG_DFL and current_thread() is main_thread():
                stack.callback(signal.signal, number, signal.signal(number, _exit))
        yield


def _exit(number: int, _frame: object) -> NoReturn:
    raise SystemExit(128 + number)
