"""Signals that the process defers. `cli.entry` imports this first: keep it quick to import."""

import signal

# Blocked until it is known whether the server or a tool runs; each unblocks them when it is ready.
DEFERRED_SIGNALS = (signal.SIGHUP, signal.SIGUSR1)
