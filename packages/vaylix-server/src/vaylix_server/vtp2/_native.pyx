# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, auto_pickle=False
"""The native codec of VTP2: `_codec.pxi` reads requests, and `_source.pxi` answers them."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.mem cimport PyMem_Free
from cpython.memoryview cimport PyMemoryView_Check, PyMemoryView_GET_BUFFER
from libc.stdint cimport uint8_t, uint32_t
from libc.string cimport memcpy, memmove, memset
cimport cython

import vaylix_protocol as vtp
from vaylix_server import wire_protocols
from vaylix_server.vtp2._layouts import LAYOUTS
from vaylix_storage import CommandFailure, FailureCode

include "_headers.pxi"

cdef object RequestRun = wire_protocols.RequestRun
cdef object ConnectionBroken = vtp.ConnectionBroken
cdef dict NAMES = {int(layout.opcode): layout.opcode.name for layout in LAYOUTS}


cdef int _prepare() except -1:
    cdef Layout *entry
    cdef bytes steps
    crc_prepare()
    for layout in LAYOUTS:
        entry, steps = &layouts[<uint8_t>layout.opcode], layout.steps
        if len(steps) > STEPS_MAX or layout.tag > 127:
            raise ValueError(f"the native decoder cannot hold the layout of {layout.opcode.name}")
        entry.tag, entry.traits, entry.step_count = layout.tag, layout.traits, len(steps)
        memcpy(entry.steps, _start(steps), len(steps))
    return 0


cdef inline uint8_t *_start(bytes data) noexcept:
    return <uint8_t *>PyBytes_AS_STRING(data)


cdef inline bytes _new_bytes(const uint8_t *start, size_t size):
    """Return a copy; with NULL, bytes that the caller fills."""
    return PyBytes_FromStringAndSize(<const char *>start, size)


def send_nonblocking(int descriptor, bytes data not None, /) -> int:
    """Give a socket as much as it takes without waiting; return how much, and 0 after an error."""
    cdef int flags = MSG_DONTWAIT | MSG_NOSIGNAL
    cdef Py_ssize_t sent = send(descriptor, _start(data), PyBytes_GET_SIZE(data), flags)
    return max(sent, 0)


cdef const Py_buffer *_view_of(part) except NULL:
    # `contiguous` also raises for a view that was released.
    if not PyMemoryView_Check(part) or not part.contiguous:
        raise TypeError("a value must be a contiguous memoryview")
    return PyMemoryView_GET_BUFFER(part)


def send_parts_nonblocking(int descriptor, list parts not None, /) -> int:
    """Do the same for bytes and memoryviews, of which the first 64 count."""
    cdef iovec[64] vectors
    cdef msghdr message
    cdef const Py_buffer *view
    memset(&message, 0, sizeof(message))
    message.msg_iov = vectors
    for part in parts[:64]:
        if type(part) is bytes:
            vectors[message.msg_iovlen] = iovec(_start(part), PyBytes_GET_SIZE(part))
        else:
            view = _view_of(part)
            vectors[message.msg_iovlen] = iovec(view.buf, view.len)
        message.msg_iovlen += 1
    cdef Py_ssize_t sent = sendmsg(descriptor, &message, MSG_DONTWAIT | MSG_NOSIGNAL)
    return max(sent, 0)


include "_codec.pxi"
include "_source.pxi"

_prepare()
