/* Entries in the form of a snapshot: a MessagePack map, as `_keyspace_snapshot.py` describes it. */
#ifndef VX_SNAPSHOT_H
#define VX_SNAPSHOT_H

#include "iteration.h"

/* The most that stands around the key and the value of an entry, and in front of a map. */
#define VX_ENCODED_ENTRY_BYTES_MAX 39
#define VX_ENCODED_MAP_BYTES_MAX 5

/* What `vx_adopt` returns. */
enum { VX_ADOPTED, VX_MALFORMED, VX_MISPLACED_KEY, VX_FUTURE_REVISION };

/* Writes the `count` entries that leave a run next; returns the end of what it wrote. */
static char *vx_dump_entries(char *at, const vx_run *run, uint32_t count) {
    if (count < 16) at = vx_dump_field(at, 0x80 | (int)count, 0, 0);
    else if (count <= UINT16_MAX) at = vx_dump_field(at, 0xDE, count, 2);
    else at = vx_dump_field(at, 0xDF, count, 4);
    for (uint32_t index = 1; index <= count; index++) {
        const vx_entry *entry = run->entries[run->count - index];
        at = vx_dump_bytes(at, vx_key_of(entry), entry->key_bytes);
        at = vx_dump_field(at, entry->kind ? 0x95 : entry->revision == 1 ? 0x93 : 0x94, 0, 0);
        at = vx_dump_bytes(at, vx_value_of(entry), entry->value_bytes);
        at = vx_dump_number(at, entry->version);
        at = vx_dump_number(at, entry->expires_at_ms);
        if (entry->kind || entry->revision != 1) at = vx_dump_number(at, entry->revision);
        if (entry->kind) at = vx_dump_number(at, entry->kind);
    }
    return at;
}

/* After the first fault, `is_bad` stays set and every read returns 0. */
typedef struct {
    const unsigned char *at, *end;
    int is_bad;
} vx_source;

static inline uint64_t vx_load_fault(vx_source *source) {
    source->is_bad = 1;
    source->at = source->end;
    return 0;
}

static inline uint64_t vx_load_field(vx_source *source, int width) {
    if (source->end - source->at < width) return vx_load_fault(source);
    uint64_t number = 0;
    while (width--) number = number << 8 | *source->at++;
    return number;
}

static inline uint64_t vx_load_number(vx_source *source) {
    uint64_t marker = vx_load_field(source, 1);
    if (marker < 0x80) return marker;
    if (marker < 0xCC || marker > 0xD3) return vx_load_fault(source);
    int width = 1 << (marker & 3);
    uint64_t number = vx_load_field(source, width);
    int is_negative = marker >= 0xD0 && number >> (8 * width - 1);
    return is_negative ? vx_load_fault(source) : number;
}

/* Reads the length of a map or an array, given the markers of its two shortest forms. */
static inline uint64_t vx_load_length(vx_source *source, uint64_t fixed, uint64_t wide) {
    uint64_t marker = vx_load_field(source, 1);
    if ((marker & 0xF0) == fixed) return marker & 15;
    if (marker != wide && marker != wide + 1) return vx_load_fault(source);
    return vx_load_field(source, marker == wide ? 2 : 4);
}

static inline const char *vx_load_bytes(vx_source *source, uint32_t *size) {
    uint64_t marker = vx_load_field(source, 1);
    uint64_t length = marker >= 0xC4 && marker <= 0xC6 ? vx_load_field(source, 1 << (marker - 0xC4))
                                                       : vx_load_fault(source);
    if (length > (uint64_t)(source->end - source->at)) length = vx_load_fault(source);
    *size = (uint32_t)length;
    source->at += length;
    return (const char *)source->at - length;
}

/* Stores the entries of a map in their shard, up to the first fault; -1 with a MemoryError. */
static int vx_adopt(vx_table *table, uint32_t shard, const unsigned char *map, size_t size) {
    vx_source source = {map, map + size, 0};
    uint64_t count = vx_load_length(&source, 0x80, 0xDE);
    if (count > size) return VX_MALFORMED;
    if (vx_shard_reserve(&table->contents->shards[shard], (uint32_t)count) < 0) return -1;
    while (count--) {
        uint32_t key_bytes, value_bytes;
        const char *name = vx_load_bytes(&source, &key_bytes);
        uint64_t fields = vx_load_length(&source, 0x90, 0xDC);
        const char *value = vx_load_bytes(&source, &value_bytes);
        uint64_t version = vx_load_number(&source);
        uint64_t expires_at_ms = vx_load_number(&source);
        uint64_t revision = fields >= 4 ? vx_load_number(&source) : 1;
        uint64_t kind = fields == 5 ? vx_load_number(&source) : 0;
        if (fields == 5 && (!kind || kind > VX_KIND_MAX)) return VX_MALFORMED;
        if (source.is_bad || fields < 3 || fields > 5 || !version || !revision) return VX_MALFORMED;
        if (revision > table->revision) return VX_FUTURE_REVISION;
        vx_key key;
        vx_key_init(&key, name, key_bytes);
        if (key.shard != shard) return VX_MISPLACED_KEY;
        uint64_t stored_count = table->contents->entry_count;
        if (!vx_store(table, &key, value, value_bytes, version, expires_at_ms, revision, (uint8_t)kind))
            return -1;
        if (stored_count == table->contents->entry_count) return VX_MISPLACED_KEY;
    }
    return source.is_bad || source.at != source.end ? VX_MALFORMED : VX_ADOPTED;
}

#endif
