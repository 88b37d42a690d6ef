/* An entry: one allocation with a header of 40 bytes, the key and the value. */
#ifndef VX_ENTRY_H
#define VX_ENTRY_H

#include "key.h"

#define VX_REVISION_MAX ((UINT64_C(1) << 53) - 1)
/* `KIND_MAX` of `commands.py`. The header has room for kinds up to 7. */
#define VX_KIND_MAX 1
#define VX_PINS_MAX 255

typedef struct vx_entry {
    uint64_t version;
    uint64_t revision : 53;
    /* 0 for a string. */
    uint64_t kind : 3;
    /* Owners beside the first: iterations, replies. A pinned entry is replaced, never changed. */
    uint64_t pins : 8;
    /* 0 for never. */
    uint64_t expires_at_ms;
    union {
        struct {
            /* Distinguishes the entries that have one deadline. */
            uint32_t serial;
            /* How many iterations had begun when it was stored; see `vx_is_awaited`. */
            uint32_t epoch;
        };
        /* Once it has left the table: the next in a list of saved or unused entries. */
        struct vx_entry *next;
    };
    uint32_t key_bytes;
    uint32_t value_bytes;
    char data[];
} vx_entry;

static inline const char *vx_key_of(const vx_entry *entry) { return entry->data; }

static inline const char *vx_value_of(const vx_entry *entry) {
    return entry->data + entry->key_bytes;
}

static inline int vx_is_dead(const vx_entry *entry, uint64_t now_ms) {
    return entry->expires_at_ms && entry->expires_at_ms <= now_ms;
}

static inline uint64_t vx_content_bytes(const vx_entry *entry) {
    return (uint64_t)entry->key_bytes + entry->value_bytes;
}

/* Rounded up as the allocator does anyway, so that a value of similar length fits in place. */
static inline uint64_t vx_entry_size(uint32_t key_bytes, uint32_t value_bytes) {
    return ((uint64_t)sizeof(vx_entry) + key_bytes + value_bytes + 15) & ~UINT64_C(15);
}

/* Returns an entry that has only its key, or NULL with a MemoryError. */
static inline vx_entry *vx_entry_new(const char *key, uint32_t key_bytes, uint32_t value_bytes) {
    uint64_t size = vx_entry_size(key_bytes, value_bytes);
    if (size > (uint64_t)PY_SSIZE_T_MAX) return (vx_entry *)PyErr_NoMemory();
    vx_entry *entry = vx_allocate((size_t)size);
    if (!entry) return NULL;
    memset(entry, 0, sizeof *entry);
    entry->key_bytes = key_bytes;
    memcpy(entry->data, key, key_bytes);
    return entry;
}

/* Returns the entry with one more owner, or a copy if it has too many; NULL with a MemoryError. */
static inline vx_entry *vx_entry_pin(vx_entry *entry) {
    if (entry->pins < VX_PINS_MAX) {
        entry->pins++;
        return entry;
    }
    vx_entry *copy = vx_entry_new(entry->data, entry->key_bytes, entry->value_bytes);
    if (!copy) return NULL;
    memcpy(copy, entry, sizeof *entry + (size_t)vx_content_bytes(entry));
    copy->pins = 0;
    return copy;
}

static inline void vx_entry_release(vx_entry *entry) {
    if (entry->pins) entry->pins--;
    else vx_free(entry);
}

#endif
