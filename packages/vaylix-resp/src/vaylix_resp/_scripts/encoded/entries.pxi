# The entries that a batch has read, and the parts of its ATOMIC for each of them.
# `apply_writes` of `effects.py` and `Excerpt.writes` are the reference.

cdef enum:
    TAG_REVISION_GUARD = 1
    TAG_SET_TYPED = 19

cdef struct Entry:
    # The `data` of the value is NULL if the key is absent.
    Argument key, value
    uint64_t revision, expires_at_ms
    uint8_t kind
    # The first call of the worker that may write the key, counted from 1; 0 for none.
    size_t first_writer
    bint is_declared, is_written


cdef uint64_t load_entries(Entry* entries, size_t count, items) except? 0:
    """Fill in the result of a READ, whose values the entries borrow. Return its time."""
    cdef Input source
    cdef Entry* entry
    cdef size_t index
    cdef uint64_t now_ms
    if type(items) is not bytes:
        if <size_t>len(items.items) != count:
            refuse_results()
        for index, item in enumerate(items.items):
            entry, value = &entries[index], item.value
            entry.revision, entry.expires_at_ms = item.revision, item.expires_at_ms
            entry.kind = item.kind
            entry.value = Argument(NULL, 0) if value is None else argument_of(value)
        return items.now_ms
    source = Input(start_of(items), start_of(items) + len(items))
    if number_of(&source, 1) != RESULT_ITEMS:
        refuse_results()
    now_ms = number_of(&source, 8)
    if number_of(&source, 4) != count:
        refuse_results()
    for index in range(count):
        entry = &entries[index]
        consume(&source, number_of(&source, 4))  # The key.
        entry.revision = number_of(&source, 8)
        entry.expires_at_ms = number_of(&source, 8)
        if number_of(&source, 1) == RESULT_VALUE:
            entry.value.size = number_of(&source, 4)
            entry.value.data = consume(&source, entry.value.size)
    return now_ms


cdef inline int pack_unsigned(Output* out, uint64_t number) except -1:
    return put_marked(out, 0xCF, number, 8) if number >> 63 else pack_int(out, number)


cdef int pack_columns(Output* out, Entry* entries, size_t count) except -1:
    """Write the values, expiries and kinds of a `Batch`."""
    cdef size_t index
    pack_array(out, count)
    for index in range(count):
        if entries[index].value.data == NULL:
            pack_nil(out)
        else:
            pack(out, entries[index].value)
    pack_array(out, count)
    for index in range(count):
        pack_unsigned(out, entries[index].expires_at_ms)
    pack_array(out, count)
    for index in range(count):
        pack_int(out, entries[index].kind)
    return 0


cdef inline int begin_on_entry(Output* out, uint8_t tag, size_t fields, Entry* entry) except -1:
    begin(out, tag, fields)
    return pack(out, entry.key)


cdef int pack_guards(Output* out, Entry* entries, size_t count) except -1:
    """Guard revision and expiry of each key that a call has declared."""
    cdef size_t index, guard_count = 0
    for index in range(count):
        guard_count += entries[index].is_declared
    pack_array(out, guard_count)
    for index in range(count):
        if entries[index].is_declared:
            begin_on_entry(out, TAG_REVISION_GUARD, 3, &entries[index])
            pack_unsigned(out, entries[index].revision)
            pack_unsigned(out, entries[index].expires_at_ms)
    return 0


# The following functions return the number of commands that they have written.

cdef int pack_write(Output* out, Entry* entry, write, bytes value, uint64_t now_ms) except -1:
    """Write the effect of a `Write` of the worker."""
    cdef uint64_t expiry = write.expires_at_ms
    cdef bint is_deleted = write.is_deleted, is_expired = 0 < expiry <= now_ms
    cdef int count
    if value is not None and not is_expired:
        # An undo needs the last value of a deleted key in the log.
        count = pack_value(out, entry, argument_of(value), write.kind, expiry)
        return count + pack_deletion(out, entry) if is_deleted else count
    if entry.value.data == NULL:
        return 0
    if is_deleted or is_expired:
        return pack_deletion(out, entry)
    if expiry:
        return pack_expiry(out, entry, expiry)
    if not entry.expires_at_ms:
        return 0
    begin_on_entry(out, TAG_PERSIST, 1, entry)
    return 1


cdef int pack_value(Output* out, Entry* entry, Argument value, int kind, uint64_t expiry) except -1:
    cdef bint keeps_ttl = expiry != 0 and expiry == entry.expires_at_ms
    if kind:
        begin_on_entry(out, TAG_SET_TYPED, 4, entry)
        pack(out, value)
        pack_int(out, kind)
        pack_unsigned(out, expiry)
        return 1
    pack_set(out, entry.key, value, SetOptions(0, 0, keeps_ttl, False))
    return 1 if keeps_ttl or not expiry else 1 + pack_expiry(out, entry, expiry)


cdef int pack_expiry(Output* out, Entry* entry, uint64_t expiry) except -1:
    begin_on_entry(out, TAG_EXPIRE_AT, 2, entry)
    pack_unsigned(out, expiry)
    return 1


cdef int pack_deletion(Output* out, Entry* entry) except -1:
    begin(out, TAG_DEL, 1)
    pack_array(out, 1)
    pack(out, entry.key)
    return 1
