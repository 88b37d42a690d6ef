"""Uses the blocking client from greenlets: `green_program.py LIBRARY before|after URL [CA_FILE]`.

The greenlets wait for each other, so the program never ends if one of them blocks the process.
"""

import importlib
import sys

library, order, url, *ca_file = sys.argv[1:]


def patch():
    if library == "gevent":
        importlib.import_module("gevent.monkey").patch_all()
    else:
        importlib.import_module("eventlet").monkey_patch()


if order == "before":
    patch()
blocking = importlib.import_module("vaylix_client.blocking")
errors = importlib.import_module("vaylix_client.errors")
ssl = importlib.import_module("ssl")
options = {"ssl": ssl.create_default_context(cafile=ca_file[0])} if ca_file else {}
untrusting = ssl.create_default_context()
pool = blocking.Pool(url, size_max=2, **options)
pool.set("count", "0")
# Its connection is made now, and interrupted at the end.
early_states = pool.watch("never written")
next(early_states)
if order == "after":
    patch()

green = importlib.import_module(library)
GREENLETS = 10


def result(greenlet):
    return greenlet.get() if library == "gevent" else greenlet.wait()


def is_refused(where, context):
    try:
        blocking.connect(where, ssl=context).close()
    except errors.ConnectError as error:
        return "CERTIFICATE_VERIFY_FAILED" in str(error)
    return False


def count():
    with pool.lock("count/lock"):
        before = int(pool.get("count"))
        green.sleep(0.001)
        pool.set("count", str(before + 1))


def watch_until_counted():
    return next(item for item in pool.watch("count") if int(item.value) == GREENLETS).value


def hold_until_renewed():
    with pool.lock("held", ttl=6) as lock:
        granted = pool.read("held").expires_at_ms
        while pool.read("held").expires_at_ms == granted:
            lock.lost.wait(0.05)


def watch_until_closed():
    try:
        next(early_states)
    except errors.ClientError:
        return "closed"
    return "written"


blocking.connect(url, **options).close()
if ca_file:
    assert is_refused(url, untrusting), "the authority is not checked"
    assert is_refused(url.replace("localhost", "127.0.0.1"), options["ssl"]), (
        "the name is not checked"
    )
closed = green.spawn(watch_until_closed)
watching = green.spawn(watch_until_counted)
for each in [green.spawn(hold_until_renewed), *(green.spawn(count) for _ in range(GREENLETS))]:
    result(each)
counted = result(watching).decode()
pool.close()
sys.stdout.write(f"{counted} {result(closed)}\n")
