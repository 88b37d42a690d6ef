# The bytes of requests, replies and logged commands. A part of `_native.pyx`.

cdef enum:
    # A frame: mark, length and checksum (14), then flags, request id, opcode, length of the key.
    HEADER_BYTES = 14
    ID_AT = 15
    OPCODE_AT = 31
    KEY_AT = 34
    GET = 3
    SET = 6
    LENGTH_BYTES = 4
    OPTIONS_BYTES = 5
    PLAIN_SET_BYTES = 2 + LENGTH_BYTES + OPTIONS_BYTES
    # A reply: header, request id, status; then the length of the value.
    REPLY_BYTES = HEADER_BYTES + 17
    VALUE_AT = REPLY_BYTES + LENGTH_BYTES
    OK = 0
    NOT_FOUND = 2

cdef uint8_t *MARK = b"VTP2\x02\x00"
cdef uint8_t *NO_OPTIONS = b"\x00\x00\x00\x00\x00"


cdef struct Request:
    uint32_t start  # Of its frame in the buffer.
    uint32_t key_bytes
    uint32_t value_bytes
    uint32_t shard
    bint is_set


cdef struct Output:
    uint8_t *start
    size_t used
    size_t capacity


# CRC-32 as in zlib, sixteen bytes a step.
cdef uint32_t[16][256] CRC


cdef void _fill_crc() noexcept:
    cdef uint32_t number, value
    cdef int table, _
    for number in range(256):
        value = number
        for _ in range(8):
            value = (value >> 1) ^ (0xEDB88320 if value & 1 else 0)
        CRC[0][number] = value
    for table in range(1, 16):
        for number in range(256):
            value = CRC[table - 1][number]
            CRC[table][number] = (value >> 8) ^ CRC[0][value & 255]


_fill_crc()


cdef uint32_t _checksum(const uint8_t *at, size_t size) noexcept:
    cdef uint32_t crc = 0xFFFFFFFF
    while size >= 16:
        crc = (
            CRC[15][at[0] ^ (crc & 255)]
            ^ CRC[14][at[1] ^ (crc >> 8 & 255)]
            ^ CRC[13][at[2] ^ (crc >> 16 & 255)]
            ^ CRC[12][at[3] ^ (crc >> 24)]
            ^ CRC[11][at[4]] ^ CRC[10][at[5]] ^ CRC[9][at[6]] ^ CRC[8][at[7]]
            ^ CRC[7][at[8]] ^ CRC[6][at[9]] ^ CRC[5][at[10]] ^ CRC[4][at[11]]
            ^ CRC[3][at[12]] ^ CRC[2][at[13]] ^ CRC[1][at[14]] ^ CRC[0][at[15]]
        )
        at += 16
        size -= 16
    while size >= 4:
        crc = (
            CRC[3][at[0] ^ (crc & 255)]
            ^ CRC[2][at[1] ^ (crc >> 8 & 255)]
            ^ CRC[1][at[2] ^ (crc >> 16 & 255)]
            ^ CRC[0][at[3] ^ (crc >> 24)]
        )
        at += 4
        size -= 4
    while size:
        crc = CRC[0][at[0] ^ (crc & 255)] ^ (crc >> 8)
        at += 1
        size -= 1
    return ~crc


cdef inline uint32_t _read_u32(const uint8_t *at) noexcept:
    return <uint32_t>at[0] << 24 | <uint32_t>at[1] << 16 | <uint32_t>at[2] << 8 | at[3]


cdef inline void _write_u32(uint8_t *at, uint32_t number) noexcept:
    at[0] = <uint8_t>(number >> 24)
    at[1] = <uint8_t>(number >> 16)
    at[2] = <uint8_t>(number >> 8)
    at[3] = <uint8_t>number


cdef inline bint _is_ascii(const uint8_t *at, size_t size) noexcept:
    cdef uint8_t seen = 0
    cdef size_t index
    for index in range(size):
        seen |= at[index]
    return seen < 128


cdef bint _parse(
    const uint8_t *frame, size_t left, size_t frame_bytes_max, Request *request
) noexcept:
    """Fill in the fast-path GET or SET that `frame` begins with; False if it is anything else."""
    if left < KEY_AT or memcmp(frame, MARK, 6) or frame[HEADER_BYTES]:
        return False
    cdef size_t length = _read_u32(frame + 6)
    cdef size_t key_bytes = <size_t>frame[KEY_AT - 2] << 8 | frame[KEY_AT - 1]
    cdef size_t used = KEY_AT - HEADER_BYTES + key_bytes
    if length > frame_bytes_max or length > left - HEADER_BYTES:
        return False
    request.key_bytes = <uint32_t>key_bytes
    request.value_bytes = 0
    request.is_set = frame[OPCODE_AT] == SET
    if request.is_set:
        used += LENGTH_BYTES + OPTIONS_BYTES
        if used > length:
            return False
        request.value_bytes = _read_u32(frame + KEY_AT + key_bytes)
        if memcmp(frame + HEADER_BYTES + length - OPTIONS_BYTES, NO_OPTIONS, OPTIONS_BYTES):
            return False
    elif frame[OPCODE_AT] != GET:
        return False
    return (
        used + request.value_bytes == length
        and _is_ascii(frame + KEY_AT, key_bytes)
        and _checksum(frame + HEADER_BYTES, length) == _read_u32(frame + 10)
    )


cdef size_t _binary_bytes(size_t size) noexcept:
    return size + (2 if size < 1 << 8 else 3 if size < 1 << 16 else 5)


cdef uint8_t *_write_binary(uint8_t *at, const uint8_t *start, size_t size) noexcept:
    if size < 1 << 8:
        at[0], at[1] = 0xC4, <uint8_t>size
        at += 2
    elif size < 1 << 16:
        at[0], at[1], at[2] = 0xC5, <uint8_t>(size >> 8), <uint8_t>size
        at += 3
    else:
        at[0] = 0xC6
        _write_u32(at + 1, <uint32_t>size)
        at += 5
    memcpy(at, start, size)
    return at + size


cdef uint8_t *_extend(Output *output, size_t size) except NULL:
    """Return where the next `size` bytes of the output go."""
    cdef uint8_t *start
    cdef size_t end = output.used + size
    if end > output.capacity:
        start = <uint8_t *>PyMem_Realloc(output.start, 2 * end)
        if start is NULL:
            raise MemoryError
        output.start, output.capacity = start, 2 * end
    start = output.start + output.used
    output.used = end
    return start


cdef int _reply(Output *output, const uint8_t *request_id, int status) except -1:
    cdef uint8_t *frame = _extend(output, REPLY_BYTES)
    _begin_reply(frame, request_id, status, REPLY_BYTES - HEADER_BYTES)
    return 0


cdef int _reply_value(
    Output *output, const uint8_t *request_id, bytes held, size_t value_at
) except -1:
    """Answer with what stands behind `value_at` in `held`."""
    cdef size_t size = PyBytes_GET_SIZE(held) - value_at
    cdef uint8_t *frame = _extend(output, VALUE_AT + size)
    _write_u32(frame + REPLY_BYTES, <uint32_t>size)
    memcpy(frame + VALUE_AT, PyBytes_AS_STRING(held) + value_at, size)
    _begin_reply(frame, request_id, OK, VALUE_AT - HEADER_BYTES + size)
    return 0


cdef void _begin_reply(
    uint8_t *frame, const uint8_t *request_id, int status, size_t length
) noexcept:
    """Write what stands before the value of a reply, whose checksum counts the value, too."""
    memcpy(frame, MARK, 6)
    _write_u32(frame + 6, <uint32_t>length)
    memcpy(frame + HEADER_BYTES, request_id, 16)
    frame[REPLY_BYTES - 1] = <uint8_t>status
    _write_u32(frame + 10, _checksum(frame + HEADER_BYTES, length))


cdef int _flush(Output *output, list replies) except -1:
    if output.used:
        replies.append(PyBytes_FromStringAndSize(<char *>output.start, output.used))
        output.used = 0
    return 0
