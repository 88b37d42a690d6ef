# Summaries of many keys, without an object for each. `_summary.py` is the reference.

from libc.stdint cimport uint16_t


cdef extern from "table.h":
    uint32_t vx_crc32(const unsigned char *bytes, uint32_t size)


cdef enum:
    _GROUP_COUNT = 1024
    # So many lookups wait for memory together.
    _LOOKUPS = 32


cdef struct _Summary:
    uint64_t highest, count, first_expiry_ms


cdef inline uint64_t _digest_of(uint64_t checksum, const vx_entry *entry) noexcept:
    cdef uint64_t first = 0xBF58476D1CE4E5B9ULL, second = 0x94D049BB133111EBULL
    cdef uint64_t mixed = (checksum * first + entry.revision) * second + entry.expires_at_ms
    mixed = (mixed ^ mixed >> 30) * first
    mixed = (mixed ^ mixed >> 27) * second
    return mixed ^ mixed >> 31


cdef _Summary _summarize(
    vx_table *table, list keys, uint64_t now_ms, uint64_t *digests, uint16_t *groups
) except *:
    """Unless NULL, `digests` gets each group's, and `groups` the group of each live key plus 1."""
    cdef _Summary summary = _Summary(0, 0, 0)
    cdef vx_key hashed[_LOOKUPS]
    cdef vx_entry *entry
    cdef uint32_t checksum
    cdef Py_ssize_t start = 0, count, index
    while start < len(keys):
        count = min(len(keys) - start, <Py_ssize_t>_LOOKUPS)
        for index in range(count):
            _hash_key(&hashed[index], keys[start + index])
            vx_prefetch_slot(table, &hashed[index])
        for index in range(count):
            vx_prefetch_entry(table, &hashed[index])
        for index in range(count):
            entry = vx_find_live(table, &hashed[index], now_ms)
            if entry == NULL:
                continue
            summary.count += 1
            if entry.revision > summary.highest:
                summary.highest = entry.revision
            if entry.expires_at_ms and not 0 < summary.first_expiry_ms <= entry.expires_at_ms:
                summary.first_expiry_ms = entry.expires_at_ms
            if digests != NULL:
                checksum = vx_crc32(<const unsigned char *>hashed[index].bytes, hashed[index].size)
                digests[checksum % _GROUP_COUNT] += _digest_of(checksum, entry)
                groups[start + index] = checksum % _GROUP_COUNT + 1
        start += count
    return summary


cdef tuple _compare_groups(vx_table *table, list keys, uint64_t now_ms, set known):
    cdef uint64_t digests[_GROUP_COUNT]
    # Indexed as `groups` counts.
    cdef char is_filled[_GROUP_COUNT + 1]
    cdef char is_unknown[_GROUP_COUNT + 1]
    cdef bytearray memory = bytearray(len(keys) * sizeof(uint16_t))
    cdef uint16_t *groups = <uint16_t *><char *>memory
    cdef set gone = known.copy()
    cdef dict unknown = {}
    cdef Py_ssize_t index
    memset(digests, 0, sizeof(digests))
    memset(is_filled, 0, sizeof(is_filled))
    memset(is_unknown, 0, sizeof(is_unknown))
    cdef _Summary summary = _summarize(table, keys, now_ms, digests, groups)
    for index in range(len(keys)):
        is_filled[groups[index]] = True
    for index in range(_GROUP_COUNT):
        if is_filled[index + 1]:
            digest = digests[index]
            if digest in known:
                gone.discard(digest)
            else:
                unknown[digest] = []
                is_unknown[index + 1] = True
    for index in range(len(keys)):
        if is_unknown[groups[index]]:
            unknown[digests[groups[index] - 1]].append(keys[index])
    return summary.highest, summary.count, gone, unknown
