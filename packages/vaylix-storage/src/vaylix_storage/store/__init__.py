"""The embedded database: log, snapshots and keyspace behind one small interface.

    with Store.open("data") as store:
        store.set(b"greeting", b"hello", ttl_ms=60_000)
        store.incr(b"visits")

A write is encoded, appended to the log and synced; only then is it applied to memory and its method
returns. So under the sync policy `SYNC` a write that has returned survives a kill and a power cut.
A batch is one entry of the log: all of it or nothing.

Threads: any thread may call any method. One call runs at a time, the others wait. Snapshots and
backups let others in between their steps and show the state of the moment they began. What runs in
the middle of a call in the same thread, such as a signal handler, gets StorageBusyError.

Processes: one. In a child made by a fork (also of `multiprocessing`) every method raises
ForeignProcessError, but for `close`, which closes the files and changes nothing.

Directories of a Vaylix server hold more than keys, and their log means something else: they are
refused. Data change sides by logical backups.
"""

from vaylix_storage.store._batch import StoreBatch
from vaylix_storage.store._dict import StoreDict
from vaylix_storage.store._items import StoreItem, StoreSum
from vaylix_storage.store._store import Store

__all__ = ["Store", "StoreBatch", "StoreDict", "StoreItem", "StoreSum"]
