"""Reads a watch that is older than the patch: `green_watch_program.py LIBRARY URL`.

The idle thread of the watch lasts, so the program never ends if that thread blocks the process.
"""

import importlib
import sys

from vaylix_client import blocking
from vaylix_client.blocking import _watch

library, url = sys.argv[1:]
_watch.IDLE_SECONDS = 600
with blocking.connect(url) as client, client.watch("state") as watch:
    watch.next()
    client.set("state", "0")
    watch.next()
    if library == "gevent":
        importlib.import_module("gevent.monkey").patch_all()
    else:
        importlib.import_module("eventlet").monkey_patch()
    for value in ("1", "2"):
        client.set("state", value)
        sys.stdout.write(f"{watch.next().value.decode()}\n")
