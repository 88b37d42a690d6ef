"""Signals that the process defers. `cli.entry` imports this first: keep it quick to import."""

import signal
import sys

# The `vaylix` command imports this module before any other that Windows cannot load.
if sys.platform == "win32":
    raise ImportError("the Vaylix server needs Linux or macOS; on Windows use WSL or a container")

# Blocked until it is known whether the server or a tool runs; each unblocks them when it is ready.
DEFERRED_SIGNALS = (signal.SIGHUP, signal.SIGUSR1)
