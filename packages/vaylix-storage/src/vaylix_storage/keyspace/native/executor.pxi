# The Python interface of the executor; `_native.pyi` documents it.

cimport cython
from cpython.buffer cimport PyBuffer_FillInfo
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.object cimport PyObject
from libc.stdint cimport UINT64_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

cimport vaylix_storage.keyspace.native.executor as ex

include "results.pxi"
include "span.pxi"


cdef inline ex.Reader reader_at(bytes data, Py_ssize_t offset) except *:
    cdef ex.Reader reader
    if not 0 <= offset <= len(data):
        raise ValueError(f"offset {offset} is outside of {len(data)} bytes")
    reader.at = <const uint8_t *>PyBytes_AS_STRING(data) + offset
    reader.end = reader.at + (len(data) - offset)
    return reader


def skip_command(bytes commands not None, Py_ssize_t offset):
    cdef ex.Reader reader = reader_at(commands, offset)
    return len(commands) - (reader.end - reader.at if ex.mp_skip(&reader) else 0)


def are_native(bytes commands not None, Py_ssize_t offset, uint64_t count):
    cdef ex.Reader reader = reader_at(commands, offset)
    return ex.skip_native(&reader, count) == count and reader.at == reader.end


def apply_native(
    NativeTable table not None,
    bytes commands not None,
    Py_ssize_t offset,
    uint64_t now_ms,
    list results,
    uint64_t reply_bytes_max,
):
    cdef ex.Reader start = reader_at(commands, offset)
    cdef ex.Reader reader = start
    cdef uint64_t count = ex.skip_native(&reader, UINT64_MAX)
    cdef ex.Execution run
    cdef ex.Reader output
    ex.execution_init(&run, &table.c, now_ms, results is not None)
    try:
        # With more writes announced than there are, no value is borrowed: `data` holds all.
        ex.run_commands(&run, start, count, UINT64_MAX, reply_bytes_max, UINT64_MAX)
        if results is not None:
            output.at = run.out.data
            output.end = run.out.data + run.out.size
            read_results(output, results)
    finally:
        ex.output_release(&run.out)
    return count, offset + (reader.at - start.at)


def execute_native(
    NativeTable table not None,
    bytes commands not None,
    Py_ssize_t offset,
    uint64_t now_ms,
    uint64_t reply_bytes_max,
):
    cdef ex.Reader start = reader_at(commands, offset)
    cdef ex.Reader reader = start
    cdef uint64_t count = ex.skip_native(&reader, UINT64_MAX)
    cdef ex.Execution run
    ex.execution_init(&run, &table.c, now_ms, True)
    try:
        ex.run_commands(&run, start, count, UINT64_MAX, reply_bytes_max, UINT64_MAX)
        return ex.output_finish(&run.out)
    finally:
        ex.output_release(&run.out)


cdef extern from "exported.h":
    object new_executor_capsule()


def executor_capsule():
    return new_executor_capsule()
