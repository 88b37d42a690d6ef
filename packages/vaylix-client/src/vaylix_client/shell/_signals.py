"""Signals that ask a command to end, while it has something to clean up."""

from __future__ import annotations

import signal
import sys
from contextlib import ExitStack, contextmanager
from threading import current_thread, main_thread
from typing import TYPE_CHECKING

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
                before = signal.signal(number, lambda caught, _: sys.exit(128 + caught))
                stack.callback(signal.signal, number, before)
        yield


@contextmanager
def deferred_interrupt() -> Iterator[None]:
    """Raise the first Ctrl-C only after the block, so that it leaves no half-updated state."""
    before = signal.getsignal(signal.SIGINT)
    if before is not signal.default_int_handler or current_thread() is not main_thread():
        yield
        return
    signal.signal(signal.SIGINT, lambda *_: signal.signal(signal.SIGINT, before))
    try:
        yield
    finally:
        if signal.signal(signal.SIGINT, before) is before:
            raise KeyboardInterrupt
