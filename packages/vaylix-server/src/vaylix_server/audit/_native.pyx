# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True
"""`vaylix_audit.chain_occurrences` without the GIL, which the event loop needs meanwhile.

The Python version is the reference. SHA-256 comes from the OpenSSL library that `hashlib` has
loaded: `hashlib` itself holds the GIL for inputs as short as a line.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from cpython.unicode cimport PyUnicode_AsUTF8AndSize
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy, memmove
from posix.dlfcn cimport RTLD_NOW, dlopen, dlsym
from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec

import _hashlib
import os

cdef extern from "sched.h" nogil:
    int sched_yield()

cdef enum:
    ID_BYTES = 16
    HASH_BYTES = 32
    HASH_DIGITS = 2 * HASH_BYTES
    PARTS = 6
    HASH_FIELD_BYTES = 16 + HASH_DIGITS
    # What a line holds beside its template and its numbers: two hashes, a UUID and the newline.
    FIXED_BYTES = HASH_DIGITS + HASH_FIELD_BYTES + 36 + 1
    # About 10 us of work: the longest that another runnable thread waits for this core.
    EVENTS_PER_YIELD = 16

cdef const char *HASH_FIELD = b'","event_hash":"'
cdef const char *HEX = b"0123456789abcdef"

ctypedef int (*Init)(void *state) noexcept nogil
ctypedef int (*Update)(void *state, const char *start, size_t size) noexcept nogil
ctypedef int (*Final)(uint8_t *digest, void *state) noexcept nogil


cdef struct Event:
    const char *parts[PARTS]
    Py_ssize_t sizes[PARTS]
    const uint8_t *request_id
    uint64_t timestamp_ms
    uint64_t latency_ms


cdef void *_openssl_symbol(const char *function) except NULL:
    # An interpreter with `_hashlib` built in may not export its own OpenSSL.
    name = os.fsencode(getattr(_hashlib, "__file__", "libcrypto.so.3"))
    cdef void *library = dlopen(name, RTLD_NOW)
    cdef void *found = NULL if library is NULL else dlsym(library, function)
    if found is NULL:
        raise ImportError(f"no shared library of OpenSSL has {function.decode()}")
    return found


# Not `SHA256`, which spends half of its time on looking the algorithm up. These cannot fail.
cdef Init sha256_init = <Init>_openssl_symbol(b"SHA256_Init")
cdef Update sha256_update = <Update>_openssl_symbol(b"SHA256_Update")
cdef Final sha256_final = <Final>_openssl_symbol(b"SHA256_Final")


def chain(list occurrences not None, uint64_t sequence, str event_hash, *, double yield_seconds):
    """Return the lines that follow a record, and sequence and hash of the last one.

    Nothing may change the list meanwhile. For the first `yield_seconds`, yield to other threads.
    """
    cdef Py_ssize_t count = len(occurrences), index
    cdef Py_ssize_t size = 0
    cdef char[HASH_DIGITS] digits
    cdef double deadline = _seconds() + yield_seconds
    cdef char *start
    cdef char *at
    cdef bytes previous = event_hash.encode()
    if len(previous) != HASH_DIGITS:
        raise ValueError("a hash has 64 digits")
    memcpy(digits, PyBytes_AS_STRING(previous), HASH_DIGITS)
    cdef Event *events = <Event *>PyMem_Malloc(count * sizeof(Event))
    if events is NULL:
        raise MemoryError
    try:
        for index in range(count):
            size += _parse(occurrences[index], &events[index]) + _digits_of(sequence + index + 1)
        lines = PyBytes_FromStringAndSize(NULL, size)
        start = at = PyBytes_AS_STRING(lines)
        with nogil:
            for index in range(count):
                at = _write_line(at, &events[index], sequence + index + 1, digits)
                if index % EVENTS_PER_YIELD == 0 and _seconds() < deadline:
                    sched_yield()
    finally:
        PyMem_Free(events)
    assert at - start == size
    return lines, sequence + count, digits[:HASH_DIGITS].decode()


cdef double _seconds() noexcept nogil:
    cdef timespec now
    clock_gettime(CLOCK_MONOTONIC, &now)
    return now.tv_sec + now.tv_nsec / 1e9


cdef Py_ssize_t _parse(tuple occurrence, Event *event) except -1:
    """Point into an occurrence, and return the size of its line without the sequence number."""
    cdef bytes request_id
    cdef Py_ssize_t index, size = FIXED_BYTES
    template, event.timestamp_ms, request_id, event.latency_ms = occurrence
    cdef tuple parts = template.parts
    if len(request_id) != ID_BYTES or len(parts) != PARTS:
        raise ValueError("an occurrence needs a template and an id of 16 bytes")
    event.request_id = <const uint8_t *>PyBytes_AS_STRING(request_id)
    for index in range(PARTS):
        event.parts[index] = PyUnicode_AsUTF8AndSize(parts[index], &event.sizes[index])
        size += event.sizes[index]
    return size + _digits_of(event.timestamp_ms) + _digits_of(event.latency_ms)


cdef char *_write_line(char *line, Event *event, uint64_t sequence, char *digits) noexcept nogil:
    """Write a line chained to the hash in `digits`, store its hash there, and return its end."""
    cdef uint8_t[HASH_BYTES] digest
    cdef uint64_t[32] state  # A `SHA256_CTX` has 112 bytes.
    cdef int index
    cdef char *at = _number(_part(line, event, 0), sequence)
    cdef char *field = _text(_part(at, event, 1), digits, HASH_DIGITS)
    at = _part(_number(_part(field, event, 2), event.timestamp_ms), event, 3)
    for index in range(ID_BYTES):
        if index in (4, 6, 8, 10):
            at = _text(at, b"-", 1)
        at = _hex(at, event.request_id + index, 1)
    at = _part(_number(_part(at, event, 4), event.latency_ms), event, 5)
    sha256_init(state)
    sha256_update(state, line, at - line)
    sha256_final(digest, state)
    # The hash covers the line without its own field.
    memmove(field + HASH_FIELD_BYTES, field, at - field)
    _hex(digits, digest, HASH_BYTES)
    _text(_text(field, HASH_FIELD, HASH_FIELD_BYTES - HASH_DIGITS), digits, HASH_DIGITS)
    return _text(at + HASH_FIELD_BYTES, b"\n", 1)


cdef inline char *_text(char *at, const char *text, size_t size) noexcept nogil:
    memcpy(at, text, size)
    return at + size


cdef inline char *_part(char *at, const Event *event, int index) noexcept nogil:
    return _text(at, event.parts[index], event.sizes[index])


cdef inline char *_hex(char *at, const uint8_t *data, int size) noexcept nogil:
    cdef int index
    for index in range(size):
        at[2 * index], at[2 * index + 1] = HEX[data[index] >> 4], HEX[data[index] & 15]
    return at + 2 * size


cdef char *_number(char *at, uint64_t number) noexcept nogil:
    cdef int index, count = _digits_of(number)
    for index in reversed(range(count)):
        at[index] = HEX[number % 10]
        number //= 10
    return at + count


cdef inline int _digits_of(uint64_t number) noexcept nogil:
    cdef int count = 1
    while number >= 10:
        number //= 10
        count += 1
    return count
