# The iteration over a native table, as Python objects. `_shard_iterator.py` describes the methods.

from msgspec import Raw

from vaylix_storage.keyspace._shard_iterator import ShardIterator


cdef extern from "snapshot.h":
    const size_t VX_ENCODED_ENTRY_BYTES_MAX
    const size_t VX_ENCODED_MAP_BYTES_MAX

    ctypedef struct vx_run:
        vx_entry **entries
        size_t count

    void vx_run_shorten(vx_run *run, size_t count)
    void vx_run_sort(vx_run *run)
    int vx_view_take_shard(vx_table *table, vx_run *run, uint64_t now_ms) except -1
    char *vx_dump_entries(char *at, const vx_run *run, uint32_t count)


# A shard is shown in the order of its keys, which is the same in every process. One with more keys
# than this is not: sorting it would take more than a few milliseconds.
cdef size_t _SORTED_KEYS_MAX = 16384


cdef class Run:
    """Keys and entries of one moment. They are not copied until they are taken out."""

    cdef vx_run c

    def __dealloc__(self):
        vx_run_shorten(&self.c, 0)
        vx_free(self.c.entries)

    def __iter__(self):
        return self

    def __next__(self):
        if not self.c.count:
            raise StopIteration
        cdef vx_entry *entry = self.c.entries[self.c.count - 1]
        item = (_key_object(entry), _entry_object(entry))
        vx_run_shorten(&self.c, self.c.count - 1)
        return item


cdef class Cursor:
    """The place of an iteration. It finds nothing once the iteration has been abandoned."""

    cdef NativeTable _table
    cdef uint64_t _iteration
    # What is left of the shard that was reached last.
    cdef Run _rest
    cdef readonly int shard_index

    def __cinit__(self, NativeTable table not None):
        self._table = table
        self._iteration = table._iteration
        self._rest = Run()
        self.shard_index = -1

    cdef bint _is_open(self) noexcept:
        return self._table.c.view != NULL and self._table._iteration == self._iteration

    cdef int _fill(self, Run run, size_t count, uint64_t now_ms) except -1:
        """Add whole shards to a run until it has `count` entries, or to the end."""
        cdef vx_table *table = &self._table.c
        while run.c.count < count and self._is_open() and table.view.next_shard < VX_SHARD_COUNT:
            assert not table.in_transaction
            vx_view_take_shard(table, &run.c, now_ms)
            if run.c.count:
                self.shard_index = table.view.next_shard - 1
        return 0

    cdef int _has_rest(self) except -1:
        if not self._rest.c.count:
            self._fill(self._rest, 1, 0)
            if self._rest.c.count <= _SORTED_KEYS_MAX:
                vx_run_sort(&self._rest.c)
        if not self._rest.c.count:
            self.close()
        return self._rest.c.count > 0

    def next_shard(self):
        return dict(self._rest) if self._has_rest() else None

    def next_part(self, size_t bytes_max, size_t overhead_bytes):
        if not self._has_rest():
            return None
        cdef vx_run *run = &self._rest.c
        cdef vx_entry *entry
        cdef size_t content_bytes = 0
        cdef uint32_t count = 0
        while count < run.count and (not count or content_bytes + count * overhead_bytes < bytes_max):
            count += 1
            entry = run.entries[run.count - count]
            content_bytes += <size_t>entry.key_bytes + entry.value_bytes
        cdef char *start = <char *>vx_allocate(
            VX_ENCODED_MAP_BYTES_MAX + content_bytes + count * VX_ENCODED_ENTRY_BYTES_MAX
        )
        try:
            encoded = PyBytes_FromStringAndSize(start, vx_dump_entries(start, run, count) - start)
        finally:
            vx_free(start)
        part = (Raw(encoded), count, content_bytes + count * overhead_bytes)
        vx_run_shorten(run, run.count - count)
        return part

    def next_run(self, size_t count, now_ms):
        self._fill(self._rest, count, _moment(now_ms))
        if not self._rest.c.count:
            self.close()
            return None
        run, self._rest = self._rest, Run()
        vx_run_sort(&run.c)
        return run

    def close(self):
        vx_run_shorten(&self._rest.c, 0)
        if self._is_open():
            self._table.abandon_iteration()


class NativeShardIterator(ShardIterator):
    """The `ShardIterator` of a native table."""

    __slots__ = ("_cursor",)

    def __init__(self, cursor, revision):
        super().__init__([], {}, cursor.close, revision)
        self._cursor = cursor

    def next_shard(self):
        shard = self._cursor.next_shard()
        self.shard_index = self._cursor.shard_index
        return shard

    def next_part(self, bytes_max, overhead_bytes):
        part = self._cursor.next_part(bytes_max, overhead_bytes)
        self.shard_index = self._cursor.shard_index
        return part

    def next_run(self, count, now_ms):
        return self._cursor.next_run(count, now_ms)
