"""A WSGI application as people write them: its pool is made, and used, at import."""

import os
import time

from vaylix_client import blocking

pool = blocking.Pool(os.environ["VAYLIX_URL"], size_max=2)
# So the process that forks has a connection, and a thread for renewals.
with pool.lock("migration"):
    pool.set("count", "0")


def count(name):
    """Add one in two steps, which only the lock keeps together."""
    with pool.lock("count/lock"):
        before = int(pool.get("count"))
        time.sleep(0.001)
        pool.set("count", str(before + 1))
    return pool.get(f"values/{name}")


def hold(name):
    """Keep a lock until it has been renewed."""
    with pool.lock(f"locks/{name}", ttl=9) as lock:
        granted = pool.read(lock.name).expires_at_ms
        while pool.read(lock.name).expires_at_ms == granted:
            lock.lost.wait(0.05)
    return pool.get(f"values/{name}")


def watch(name):
    """See a write through a watch."""
    states = pool.watch(f"watched/{name}")
    next(states)
    pool.set(f"watched/{name}", pool.get(f"values/{name}"))
    value = next(states).value
    states.close()
    return value


def application(environ, start_response):
    _, task, name = environ["PATH_INFO"].split("/")
    value = {"count": count, "hold": hold, "watch": watch}[task](name)
    headers = [("Worker", str(os.getpid())), ("Content-Length", str(len(value)))]
    start_response("200 OK", headers)
    return [value]
