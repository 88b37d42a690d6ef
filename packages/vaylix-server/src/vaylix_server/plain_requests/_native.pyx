# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True
"""The fast-path GETs and SETs of a buffer as one object, which answers and logs them itself.

It does what `decode_runs` of the protocol, `Table.values`, `Table.set_all`, the encoder of the
log and the quick senders of `Connection` do together, without an object for each step. Those stay
the reference. Whatever is off the fast path goes back to them: `take_plain` stops in front of
it, `runs` gives the columns that they work on, and single keys and values are left to `Table`.

All bytes are untrusted: each length is checked against the end of the buffer before anything
behind it is read, and nothing is read from the buffer later but what `_parse` has found.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_CheckExact, PyBytes_FromStringAndSize
from cpython.bytes cimport PyBytes_GET_SIZE
from cpython.dict cimport PyDict_GetItemWithError
from cpython.list cimport PyList_GET_ITEM
from cpython.mem cimport PyMem_Free, PyMem_Malloc, PyMem_Realloc
from cpython.object cimport PyObject
from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t
from libc.string cimport memcmp, memcpy
cimport cython

from vaylix_protocol import GetRun, SetRun

include "_bytes.pxi"

cdef enum:
    # In a shard version and revision stand before the value, 8 bytes each.
    NUMBER_BYTES = 8
    PACKED_BYTES = 16
    SHARD_SHIFT = 32 - 12
    # For so many requests at a time the shards are fetched into the cache.
    AHEAD = 16

cdef extern from "Python.h":
    ctypedef struct PyDictObject:
        void *ma_keys
    void __builtin_prefetch(const void *address)

cdef extern from "sys/socket.h":
    Py_ssize_t send(int descriptor, const void *start, size_t size, int flags)
    int MSG_DONTWAIT
    int MSG_NOSIGNAL


def send_nonblocking(int descriptor, bytes data not None) -> int:
    """Give a socket as much as it takes without waiting; return how much, and 0 after an error."""
    cdef int flags = MSG_DONTWAIT | MSG_NOSIGNAL
    cdef Py_ssize_t sent = send(descriptor, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), flags)
    return max(sent, 0)


def take_plain(
    bytes data, Py_ssize_t frame_bytes_max, Py_ssize_t plain_value_bytes_max, list events
) -> int:
    """Append what `data` begins with to `events`, as one `PlainRun`; return where the rest begins.

    Replies with a value of up to `plain_value_bytes_max` are sent as they are. See
    `ConnectionSettings.take_plain`.
    """
    cdef const uint8_t *start = <const uint8_t *>PyBytes_AS_STRING(data)
    cdef size_t size = PyBytes_GET_SIZE(data), position = 0
    cdef size_t capacity = size // KEY_AT
    cdef Request request
    if capacity == 0 or size > 0xFFFFFFFF or not _parse(start, size, frame_bytes_max, &request):
        return 0
    cdef PlainRun run = PlainRun.__new__(PlainRun)
    run.memory = run.requests = <Request *>PyMem_Malloc(capacity * sizeof(Request))
    if run.memory is NULL:
        raise MemoryError
    while True:
        request.start = <uint32_t>position
        request.shard = _checksum(start + position + KEY_AT, request.key_bytes) >> SHARD_SHIFT
        run.requests[run.count] = request
        run.count += 1
        position += KEY_AT + request.key_bytes
        if request.is_set:
            run.set_count += 1
            position += LENGTH_BYTES + request.value_bytes + OPTIONS_BYTES
        if not _parse(start + position, size - position, frame_bytes_max, &request):
            break
    run.frame_bytes_max, run.plain_value_bytes_max = frame_bytes_max, plain_value_bytes_max
    # What is behind must not stay in memory for as long as a small request waits.
    run.data = data if position > size // 2 else data[:position]
    if <size_t>run.count < capacity // 2:
        run.memory = <Request *>PyMem_Realloc(run.memory, run.count * sizeof(Request))
        run.requests = run.memory
    events.append(run)
    return position


@cython.final
@cython.no_gc  # It can be part of no cycle.
@cython.freelist(64)
cdef class PlainRun:
    """GETs and SETs without options or metadata, in order; one or more, until all are consumed."""

    cdef bytes data
    # The first request that is left. They lie in the memory of the run that all of them came in,
    # which is `source` where it is not this one.
    cdef Request *requests
    cdef Request *memory
    cdef PlainRun source
    # The memory of a single request.
    cdef Request single
    cdef Py_ssize_t frame_bytes_max
    # Replies with larger values are not sent as they are.
    cdef Py_ssize_t plain_value_bytes_max
    cdef readonly Py_ssize_t count
    cdef readonly Py_ssize_t set_count
    # Of a run that `cut` returned: what its SETs took on the wire, and what it weighs.
    cdef readonly Py_ssize_t payload_bytes
    cdef readonly Py_ssize_t weight

    def __dealloc__(self):
        PyMem_Free(self.memory)

    @property
    def begins_with_get(self) -> bool:
        """Whether a GET is the first of them."""
        return not self.requests[0].is_set

    @property
    def ends_with_set(self) -> bool:
        """Whether a SET is the last of them."""
        return self.requests[self.count - 1].is_set

    cdef const uint8_t *_frame(self, const Request *request) noexcept:
        return <const uint8_t *>PyBytes_AS_STRING(self.data) + request.start

    def fits(self, Py_ssize_t key_bytes_max, Py_ssize_t value_bytes_max) -> bool:
        """Return whether all keys and values are within their quotas."""
        cdef Py_ssize_t index
        for index in range(self.count):
            if self.requests[index].key_bytes > key_bytes_max:
                return False
            if self.requests[index].value_bytes > value_bytes_max:
                return False
        return True

    def keys_without(self, tuple prefixes, *, bint of_sets) -> list:
        """Return the keys of all SETs, or of all GETs, that begin with none of the prefixes."""
        cdef Py_ssize_t index, size
        cdef const uint8_t *key
        keys = []
        for index in range(self.count):
            if self.requests[index].is_set != of_sets:
                continue
            key = self._frame(&self.requests[index]) + KEY_AT
            size = self.requests[index].key_bytes
            if not _has_prefix(key, size, prefixes):
                keys.append(key[:size])
        return keys

    def cut(self, Py_ssize_t capacity, Py_ssize_t get_weight, Py_ssize_t weight_bytes) -> PlainRun:
        """Split off the first requests that weigh `capacity`; the last of them may exceed it.

        A GET weighs `get_weight`, a SET one, and each `weight_bytes` of SETs one more.
        """
        cdef PlainRun first = PlainRun.__new__(PlainRun)
        cdef Request *request
        first.data = self.data
        first.source = self if self.source is None else self.source
        first.requests = self.requests
        first.plain_value_bytes_max = self.plain_value_bytes_max
        while first.count < self.count and first.weight < capacity:
            request = &self.requests[first.count]
            first.count += 1
            if request.is_set:
                first.set_count += 1
                first.payload_bytes += PLAIN_SET_BYTES + request.key_bytes + request.value_bytes
            first.weight = (
                (first.count - first.set_count) * get_weight
                + first.set_count
                + first.payload_bytes // weight_bytes
            )
        self._leave(first.count, first.set_count)
        return first

    cdef void _leave(self, Py_ssize_t count, Py_ssize_t set_count) noexcept:
        self.requests += count
        self.count -= count
        self.set_count -= set_count

    def runs(self) -> list:
        """Return the same as `GetRun` and `SetRun`, for the Python form."""
        cdef Py_ssize_t index
        cdef Request *request
        cdef const uint8_t *frame
        runs = []
        run = None
        for index in range(self.count):
            request = &self.requests[index]
            frame = self._frame(request)
            if index == 0 or request.is_set != self.requests[index - 1].is_set:
                run = SetRun([], [], []) if request.is_set else GetRun([], [])
                runs.append(run)
            run.request_ids.append(frame[ID_AT:OPCODE_AT])
            run.keys.append(frame[KEY_AT : KEY_AT + request.key_bytes])
            if request.is_set:
                frame += KEY_AT + request.key_bytes + LENGTH_BYTES
                run.values.append(frame[: request.value_bytes])
        return runs

    def logged(self) -> bytes:
        """Return the SETs as the log holds them: MessagePack of `[1, key, value, nil]` for each."""
        cdef size_t size = 0
        cdef Py_ssize_t index
        cdef Request *request
        cdef const uint8_t *key
        for index in range(self.count):
            request = &self.requests[index]
            if request.is_set:
                size += 3 + _binary_bytes(request.key_bytes) + _binary_bytes(request.value_bytes)
        logged = PyBytes_FromStringAndSize(NULL, size)
        cdef uint8_t *at = <uint8_t *>PyBytes_AS_STRING(logged)
        for index in range(self.count):
            request = &self.requests[index]
            if request.is_set:
                key = self._frame(request) + KEY_AT
                at[0], at[1] = 0x94, 1
                at = _write_binary(at + 2, key, request.key_bytes)
                at = _write_binary(at, key + request.key_bytes + LENGTH_BYTES, request.value_bytes)
                at[0] = 0xC0
                at += 1
        return logged

    def answer_gets(self, table, now_ms, size_t bytes_max) -> list:
        """Answer and remove the GETs that stand first, until their replies have `bytes_max`.

        The replies are as those of `apply_all`.
        """
        cdef Py_ssize_t count = 0
        cdef list replies = self._answer(table, table.shards, None, now_ms, &count, bytes_max)
        self._leave(count, 0)
        return replies

    @staticmethod
    def apply_all(list runs, table, now_ms) -> list:
        """Carry out all requests of the runs; return for each run its replies, as frames in order.

        For a value that is not sent as it is, a tuple of request id, key and value replaces the
        frame.
        """
        cdef list shards = table.shards
        cdef Setter setter = Setter(table, now_ms)
        cdef PlainRun run
        cdef Py_ssize_t count
        for run in runs:
            _fetch_shards(shards, run.requests, 1)
        replies = []
        for run in runs:
            count = 0
            replies.append(run._answer(table, shards, setter, now_ms, &count, 0))
        setter.finish()
        return replies

    @staticmethod
    def outcomes(list replies) -> list:
        """Return request id, opcode and whether it says OK for each reply that this module made."""
        cdef const uint8_t *frame
        cdef Py_ssize_t left, size
        outcomes = []
        for reply in replies:
            if not PyBytes_CheckExact(reply):
                outcomes.append((reply[0], "GET", True))
                continue
            frame, left = <const uint8_t *>PyBytes_AS_STRING(reply), PyBytes_GET_SIZE(reply)
            while left >= REPLY_BYTES:
                size = min(left, HEADER_BYTES + <Py_ssize_t>_read_u32(frame + 6))
                is_ok = frame[REPLY_BYTES - 1] == OK
                opcode = "SET" if is_ok and size == REPLY_BYTES else "GET"
                outcomes.append((frame[HEADER_BYTES : REPLY_BYTES - 1], opcode, is_ok))
                frame += size
                left -= size
        return outcomes

    def single_requests(self, table, key_bytes_max, value_bytes_max) -> SingleRequests:
        """Return the handler for further requests of the same connection, within these quotas."""
        cdef SingleRequests single = SingleRequests.__new__(SingleRequests)
        single.table = table
        single.frame_bytes_max = self.frame_bytes_max
        single.plain_value_bytes_max = self.plain_value_bytes_max
        single.key_bytes_max, single.value_bytes_max = key_bytes_max, value_bytes_max
        return single

    cdef list _answer(
        self, table, list shards, Setter setter, now_ms, Py_ssize_t *count, size_t gets_bytes_max
    ):
        """Answer and count requests: all, or some GETs if `gets_bytes_max` is given."""
        cdef Output output
        cdef dict shard
        cdef PyObject *held
        cdef Request *request
        cdef const uint8_t *frame
        cdef size_t waiting_bytes = 0
        replies = []
        output.capacity = REPLY_BYTES * <size_t>self.count + 256
        output.used = 0
        output.start = <uint8_t *>PyMem_Malloc(output.capacity)
        if output.start is NULL:
            raise MemoryError
        try:
            while count[0] < self.count:
                request = &self.requests[count[0]]
                if gets_bytes_max and (
                    request.is_set or output.used + waiting_bytes >= gets_bytes_max
                ):
                    break
                if count[0] % AHEAD == 0:
                    _fetch_shards(shards, request, min(AHEAD, self.count - count[0]))
                count[0] += 1
                frame = self._frame(request)
                key = PyBytes_FromStringAndSize(<char *>frame + KEY_AT, request.key_bytes)
                shard = <dict>shards[request.shard]
                held = PyDict_GetItemWithError(shard, key)
                if request.is_set:
                    setter.set(shard, key, held, frame + KEY_AT + request.key_bytes + LENGTH_BYTES,
                               request.value_bytes)
                    _reply(&output, frame + ID_AT, OK)
                elif held is NULL:
                    _reply(&output, frame + ID_AT, NOT_FOUND)
                elif PyBytes_CheckExact(<object>held) and (
                    PyBytes_GET_SIZE(<object>held) - PACKED_BYTES <= self.plain_value_bytes_max
                ):
                    _reply_value(&output, frame + ID_AT, <object>held, PACKED_BYTES)
                else:
                    value = table.value(key, now_ms)
                    if value is None:
                        _reply(&output, frame + ID_AT, NOT_FOUND)
                    elif PyBytes_GET_SIZE(value) <= self.plain_value_bytes_max:
                        _reply_value(&output, frame + ID_AT, value, 0)
                    else:
                        _flush(&output, replies)
                        replies.append((frame[ID_AT:OPCODE_AT], key, value))
                        waiting_bytes += PyBytes_GET_SIZE(value)
            _flush(&output, replies)
        finally:
            PyMem_Free(output.start)
        return replies


@cython.final
@cython.no_gc
cdef class SingleRequests:
    """Handles the requests of a client that waits for each answer, in one call for each."""

    cdef object table
    cdef Py_ssize_t frame_bytes_max
    cdef Py_ssize_t plain_value_bytes_max
    cdef Py_ssize_t key_bytes_max
    cdef Py_ssize_t value_bytes_max

    def handle(self, bytes data, tuple get_prefixes, tuple set_prefixes, now_ms):
        """Return the reply to a GET, or a SET as a run. Nothing is changed.

        None unless `data` is exactly one fast-path request within the quotas, whose key has one of
        the prefixes and whose reply is sent as it is.
        """
        cdef const uint8_t *frame = <const uint8_t *>PyBytes_AS_STRING(data)
        cdef size_t size = PyBytes_GET_SIZE(data)
        cdef Request request
        if (
            size < KEY_AT
            or _read_u32(frame + 6) != size - HEADER_BYTES
            or not _parse(frame, size, self.frame_bytes_max, &request)
            or request.key_bytes > self.key_bytes_max
            or request.value_bytes > self.value_bytes_max
            or not _has_prefix(
                frame + KEY_AT, request.key_bytes, set_prefixes if request.is_set else get_prefixes
            )
        ):
            return None
        request.start = 0
        request.shard = _checksum(frame + KEY_AT, request.key_bytes) >> SHARD_SHIFT
        cdef PlainRun run = PlainRun.__new__(PlainRun)
        run.data, run.single, run.count = data, request, 1
        run.requests = &run.single
        run.plain_value_bytes_max = self.plain_value_bytes_max
        if request.is_set:
            run.set_count = 1
            run.payload_bytes = PLAIN_SET_BYTES + request.key_bytes + request.value_bytes
            return run
        cdef Py_ssize_t count = 0
        reply = run._answer(self.table, self.table.shards, None, now_ms, &count, 0)[0]
        return reply if PyBytes_CheckExact(reply) else None


@cython.final
@cython.no_gc
@cython.freelist(4)
cdef class Setter:
    """Stores values as `Table.set_all` does: what is not the usual case is left to `set_plain`."""

    cdef object table
    cdef object now_ms
    cdef Py_ssize_t shard_keys_max
    cdef Py_ssize_t value_bytes_max
    cdef object key_index
    cdef list changed
    cdef Py_ssize_t new_count
    cdef Py_ssize_t new_bytes
    # That of the latest SET, 0 before the first; and by how much each raises it.
    cdef uint64_t revision
    cdef uint64_t step

    def __init__(self, table, now_ms):
        self.table = table
        self.now_ms = now_ms
        self.shard_keys_max, self.value_bytes_max = table.fast_path_limits()
        self.key_index, self.changed = table.index, table.changed

    cdef int set(
        self, dict shard, bytes key, PyObject *held, const uint8_t *value, Py_ssize_t value_bytes
    ) except -1:
        cdef uint64_t version = 1
        cdef bytes packed
        cdef uint8_t *at
        cdef int index
        if self.revision:
            self.revision += self.step
        else:
            self.revision = self.table.next_revision(self.now_ms)
            self.step = self.table.has_revisions
        if (
            value_bytes > self.value_bytes_max
            or (held is NULL and len(shard) >= self.shard_keys_max)
            or (held is not NULL and not PyBytes_CheckExact(<object>held))
        ):
            self.table.revision = self.revision
            self.table.set_plain(key, value[:value_bytes], self.now_ms)
            return 0
        if held is NULL:
            self.new_count += 1
            self.new_bytes += PyBytes_GET_SIZE(key) + value_bytes
        else:
            at = <uint8_t *>PyBytes_AS_STRING(<object>held)
            version = 0
            for index in range(NUMBER_BYTES):
                version |= <uint64_t>at[index] << (8 * index)
            version += version != <uint64_t>-1
            self.new_bytes += PACKED_BYTES + value_bytes - PyBytes_GET_SIZE(<object>held)
        packed = PyBytes_FromStringAndSize(NULL, PACKED_BYTES + value_bytes)
        at = <uint8_t *>PyBytes_AS_STRING(packed)
        for index in range(NUMBER_BYTES):
            at[index] = <uint8_t>(version >> (8 * index))
            at[NUMBER_BYTES + index] = <uint8_t>(self.revision >> (8 * index))
        memcpy(at + PACKED_BYTES, value, value_bytes)
        shard[key] = packed
        if self.changed is not None:
            self.changed.append(key)
        if held is NULL and self.key_index is not None:
            self.key_index.insert(key)
        return 0

    cdef int finish(self) except -1:
        if self.revision:
            self.table.revision = self.revision
        self.table.entry_count += self.new_count
        self.table.content_bytes += self.new_bytes
        return 0


cdef void _fetch_shards(list shards, const Request *requests, Py_ssize_t count) noexcept:
    """Let the processor wait for all of them at once; they are seldom in its cache."""
    cdef Py_ssize_t index
    cdef char *keys
    for index in range(count):
        keys = <char *>(<PyDictObject *>PyList_GET_ITEM(shards, requests[index].shard)).ma_keys
        __builtin_prefetch(keys)
        __builtin_prefetch(keys + 64)


cdef bint _has_prefix(const uint8_t *key, Py_ssize_t size, tuple prefixes) except -1:
    cdef bytes prefix
    for prefix in prefixes:
        if size >= PyBytes_GET_SIZE(prefix) and not memcmp(
            key, PyBytes_AS_STRING(prefix), PyBytes_GET_SIZE(prefix)
        ):
            return True
    return False
