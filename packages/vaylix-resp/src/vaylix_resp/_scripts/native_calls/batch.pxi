# A `messages.Batch` without Python objects, and the changes of its keys.

# These two are those of `vaylix_storage.encoded.executor_capsule`.
cdef enum:
    REFUSED
    UNCHANGED
    NEW_EXPIRY
    NEW_VALUE

cdef struct Entry:
    Argument value
    uint64_t expires_at_ms
    uint8_t kind

cdef struct Key:
    Argument stored_name
    Argument client_name
    # An absent key can still have its last entry; see `LastEntries`.
    Entry entry
    bint is_absent
    # The memory of the value, unless that lies in the message.
    uint8_t* buffer
    # The greatest effect of a command so far.
    int effect
    # Python has taken the entry, and reports its write.
    bint is_in_python

cdef union Operand:
    uint64_t number
    Argument word

cdef struct Batch:
    uint64_t now_ms
    uint64_t value_bytes_max
    double seconds_max
    Key* keys
    size_t key_count
    Operand* operands
    size_t operand_count
    # The share of native commands in `Entries.written_bytes`.
    int64_t written_bytes


cdef void* allocate(size_t count, size_t size) except NULL:
    cdef void* block = PyMem_Calloc(count, size)
    if block == NULL:
        raise MemoryError()
    return block


cdef int read_word(Input* message, Argument* word) except -1:
    """Read bytes, or nil as NULL."""
    cdef uint8_t marker = consume(message, 1)[0]
    word[0] = Argument(NULL, 0)
    if marker != 0xC0:
        word.size = number_of(message, 1 << (marker & 3))
        word.data = consume(message, word.size)
    return 0


cdef uint64_t read_number(Input* message) except? 0xFFFFFFFF:
    """Read an integer that is not negative, a flag, the bits of a float or the length of an array."""
    cdef uint8_t marker = consume(message, 1)[0]
    if marker < 0xC0:
        return marker if marker < 0x80 else marker & 0x0F
    if marker <= 0xC3:
        return marker & 1
    return number_of(message, 1 << (marker & 3) if marker < 0xDC else 2 << (marker & 1))


cdef inline Argument view_of(bytes data) noexcept:
    return Argument(<const uint8_t*>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))


cdef inline bytes copy_of(Argument word):
    return PyBytes_FromStringAndSize(<const char*>word.data, word.size)


cdef list read_batch(Input* message, Batch* batch, list owners):
    """Fill an empty batch, and return its sources. The message is the server's, and is trusted.

    The batch points into the message, and into the objects that are added to `owners`.
    """
    cdef size_t at, count
    cdef Argument source
    read_number(message)
    batch.now_ms = read_number(message)
    batch.value_bytes_max = read_number(message)
    cdef bint is_float = message.at[0] == 0xCB
    cdef uint64_t seconds = read_number(message)
    batch.seconds_max = seconds
    if is_float:
        memcpy(&batch.seconds_max, &seconds, sizeof(double))

    count = read_number(message)
    cdef Key* keys = <Key*>allocate(count, sizeof(Key))
    batch.keys, batch.key_count = keys, count
    for at in range(count):
        read_word(message, &keys[at].stored_name)
        keys[at].effect = UNCHANGED
        find_client_name(&keys[at], owners)
    for at in range(read_number(message)):
        read_word(message, &keys[at].entry.value)
        keys[at].is_absent = keys[at].entry.value.data == NULL
    for at in range(read_number(message)):
        keys[at].entry.expires_at_ms = read_number(message)
    for at in range(read_number(message)):
        keys[at].entry.kind = read_number(message)

    sources = []
    for at in range(read_number(message)):
        read_word(message, &source)
        sources.append(copy_of(source))
    batch.operand_count = read_number(message)
    batch.operands = <Operand*>allocate(batch.operand_count, sizeof(Operand))
    for at in range(batch.operand_count):
        if 0xC4 <= message.at[0] <= 0xC6:
            read_word(message, &batch.operands[at].word)
        else:
            batch.operands[at].number = read_number(message)
    return sources


cdef int find_client_name(Key* key, list owners) except -1:
    cdef Argument name = key.stored_name, prefix
    # The first byte of an escape.
    if memchr(name.data, 0xE2, name.size):
        owners.append(name_of(copy_of(name)))
        name = view_of(owners[len(owners) - 1])
    elif name.size and name.data[0] == c'@':
        for each in DATABASE_PREFIXES:
            prefix = view_of(<bytes>each)
            if name.size >= prefix.size and not memcmp(name.data, prefix.data, prefix.size):
                name = Argument(name.data + prefix.size, name.size - prefix.size)
                break
    key.client_name = name
    return 0


cdef void free_batch(Batch* batch) noexcept:
    cdef size_t at
    for at in range(batch.key_count):
        PyMem_Free(batch.keys[at].buffer)
    PyMem_Free(batch.keys)
    PyMem_Free(batch.operands)
    memset(batch, 0, sizeof(Batch))


cdef int store(Key* key, Entry entry) except -1:
    """Give a key a copy of an entry."""
    if entry.value.data != NULL:
        buffer = <uint8_t*>PyMem_Realloc(key.buffer, entry.value.size)
        if buffer == NULL:
            raise MemoryError()
        memcpy(buffer, entry.value.data, entry.value.size)
        key.buffer = buffer
        entry.value.data = buffer
    key.entry = entry
    return 0


cdef int apply_effect(Batch* batch, Key* key, int effect, Entry entry) except -1:
    if effect == NEW_EXPIRY:
        key.entry.expires_at_ms = entry.expires_at_ms
    else:
        if key.effect == NEW_VALUE and not key.is_absent:
            batch.written_bytes -= key.entry.value.size
        batch.written_bytes += entry.value.size
        key.is_absent = entry.value.data == NULL
        # A key that was changed before its deletion keeps its last entry.
        if not key.is_absent or key.effect == UNCHANGED:
            store(key, entry)
    key.effect = max(key.effect, effect)
    return 0


cdef Py_ssize_t pack_writes(Batch* batch, Output* out) except -1:
    """Pack a `Write` for each changed key that Python has not taken; return their number."""
    cdef size_t at, count = 0, last_bytes_left = LAST_BYTES_LIMIT
    for at in range(batch.key_count):
        key = &batch.keys[at]
        if key.effect == UNCHANGED or key.is_in_python:
            continue
        entry = key.entry
        if key.is_absent:
            if entry.value.size > last_bytes_left:
                entry = NO_ENTRY
            last_bytes_left -= entry.value.size
        pack_array(out, 5)
        pack(out, key.stored_name)
        if key.effect == NEW_VALUE and entry.value.data != NULL:
            pack(out, entry.value)
        else:
            pack_nil(out)
        put_marked(out, 0xCF, entry.expires_at_ms, 8)
        pack_bool(out, key.is_absent)
        put_byte(out, entry.kind)
        count += 1
    return count
