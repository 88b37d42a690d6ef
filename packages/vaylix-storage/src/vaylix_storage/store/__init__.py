"""The embedded database: log, snapshots and keyspace behind one small interface.

    with Store.open("data") as store:
        store.set(b"greeting", b"hello", ttl_ms=60_000)
        store.incr(b"visits")

A write is encoded, appended to the log and synced; only then is it applied to memory and its method
returns. So under the sync policy `SYNC` a write that has returned survives a kill and a power cut.
A batch is one entry of the log: all of it or nothing.

Threads: any thread may call any method. One call runs at a time, the others wait. Snapshots and
backups let the calls of other threads run between their steps, and show the state of the moment
they began. A call that interrupts another call in the same thread, as from a signal handler, raises
StorageBusyError.

Processes: only one can have a store open. In a child made by a fork (also of `multiprocessing`)
every method raises ForeignProcessError, but for `close`, which closes the files and changes
nothing.

`Store.open` refuses the data directory of a Vaylix server, which holds more than keys and has other
log entries. To move data between a store and a server, use `Store.backup` and
`Store.restore_backup`.
"""
