# A growing buffer, and MessagePack in the shortest form, which is what msgspec writes.

cdef enum:
    INLINE_BYTES = 8192

cdef struct Output:
    uint8_t* data
    size_t size
    size_t capacity
    # What `pack_key` puts before each key, and how many bytes it has added that way.
    const uint8_t* prefix
    size_t prefix_size
    size_t added_bytes
    # What may be taken, and the limit of a value that a command edits.
    bint has_port_commands
    bint has_map_commands
    int64_t value_bytes_max
    # Set within a transaction, which is bounded as a whole if a part `returns_data`.
    bint is_part
    bint returns_data
    uint8_t inline_data[INLINE_BYTES]


cdef inline void open_output(Output* out) noexcept:
    out.data = out.inline_data
    out.size = 0
    out.capacity = INLINE_BYTES


cdef inline void close_output(Output* out) noexcept:
    if out.data != out.inline_data:
        PyMem_Free(out.data)


cdef inline bytes bytes_of(Output* out):
    return PyBytes_FromStringAndSize(<char*>out.data, out.size)


cdef int grow(Output* out, size_t more) except -1:
    cdef size_t capacity = max(2 * out.capacity, out.size + more + INLINE_BYTES)
    cdef uint8_t* data = <uint8_t*>PyMem_Malloc(capacity)
    if data == NULL:
        raise MemoryError()
    memcpy(data, out.data, out.size)
    close_output(out)
    out.data = data
    out.capacity = capacity
    return 0


cdef inline int put(Output* out, const void* data, size_t size) except -1:
    if size > out.capacity - out.size:
        grow(out, size)
    memcpy(out.data + out.size, data, size)
    out.size += size
    return 0


cdef inline int put_byte(Output* out, uint8_t byte) except -1:
    return put(out, &byte, 1)


cdef inline int put_marked(Output* out, uint8_t marker, uint64_t number, int width) except -1:
    """Write a marker, and the last `width` bytes of a number in big-endian order."""
    cdef uint8_t field[9]
    cdef int position
    field[0] = marker
    for position in range(width):
        field[width - position] = <uint8_t>(number >> (8 * position))
    return put(out, field, width + 1)


cdef inline int pack_nil(Output* out) except -1:
    return put_byte(out, 0xC0)


cdef inline int pack_bool(Output* out, bint value) except -1:
    return put_byte(out, 0xC3 if value else 0xC2)


cdef int pack_int(Output* out, int64_t number) except -1:
    if -32 <= number <= 127:
        return put_byte(out, <uint8_t>number)
    if number > 0:
        if number <= UINT8_MAX:
            return put_marked(out, 0xCC, number, 1)
        if number <= UINT16_MAX:
            return put_marked(out, 0xCD, number, 2)
        if number <= <int64_t>UINT32_MAX:
            return put_marked(out, 0xCE, number, 4)
        return put_marked(out, 0xCF, number, 8)
    if number >= INT8_MIN:
        return put_marked(out, 0xD0, number, 1)
    if number >= INT16_MIN:
        return put_marked(out, 0xD1, number, 2)
    if number >= INT32_MIN:
        return put_marked(out, 0xD2, number, 4)
    return put_marked(out, 0xD3, number, 8)


cdef inline int pack_array(Output* out, size_t count) except -1:
    """Begin an array of at most 65 535 items."""
    if count < 16:
        return put_byte(out, 0x90 | <uint8_t>count)
    return put_marked(out, 0xDC, count, 2)


cdef inline int begin_bytes(Output* out, size_t size) except -1:
    if size <= UINT8_MAX:
        return put_marked(out, 0xC4, size, 1)
    if size <= UINT16_MAX:
        return put_marked(out, 0xC5, size, 2)
    return put_marked(out, 0xC6, size, 4)
