"""Forks under gevent after the first state of a watch: `green_fork_program.py URL`."""

import importlib
import os
import sys
import threading

importlib.import_module("gevent.monkey").patch_all()
blocking = importlib.import_module("vaylix_client.blocking")
importlib.import_module("vaylix_client.blocking._watch").IDLE_SECONDS = 600

with blocking.connect(sys.argv[1]) as client, client.watch("state") as watch:
    watch.next()
    # Beside another thread, the fork would leave an idle thread of the watch running.
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    if child := os.fork():
        os.waitpid(child, 0)
importlib.import_module("gevent").idle()
