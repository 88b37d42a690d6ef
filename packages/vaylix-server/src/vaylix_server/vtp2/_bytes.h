/* Reading untrusted bytes, and a buffer that grows.

Both remember a failure instead of returning it, so that a caller checks once, at its end. */

#ifndef VTP2_BYTES_H
#define VTP2_BYTES_H

#include <Python.h>
#include <stdbool.h>
#include <stdint.h>
#include <string.h>

/* The number in `size` big-endian bytes. */
static inline uint64_t load_number(const uint8_t *at, size_t size) {
    uint64_t number = 0;
    for (size_t index = 0; index < size; index++) number = number << 8 | at[index];
    return number;
}

static inline void store_number(uint8_t *at, uint64_t number, size_t size) {
    for (size_t index = 0; index < size; index++)
        at[index] = (uint8_t)(number >> 8 * (size - 1 - index));
}

/* A failed reader is at its end: numbers are 0 from then on. */
typedef struct {
    const uint8_t *at, *end;
    bool has_failed;
} Reader;

static inline Reader reader_of(const uint8_t *start, size_t size) {
    return (Reader){start, start + size, false};
}

static inline size_t reader_left(const Reader *reader) {
    return (size_t)(reader->end - reader->at);
}

static inline void reader_fail(Reader *reader) {
    reader->at = reader->end;
    reader->has_failed = true;
}

/* The next `size` bytes; NULL if there are fewer. */
static inline const uint8_t *read_bytes(Reader *reader, size_t size) {
    if (size > reader_left(reader)) {
        reader_fail(reader);
        return NULL;
    }
    reader->at += size;
    return reader->at - size;
}

static inline uint64_t read_number(Reader *reader, size_t size) {
    const uint8_t *at = read_bytes(reader, size);
    return at ? load_number(at, size) : 0;
}

/* One byte, which must not exceed `maximum`. */
static inline unsigned read_choice(Reader *reader, unsigned maximum) {
    unsigned choice = (unsigned)read_number(reader, 1);
    if (choice <= maximum) return choice;
    reader_fail(reader);
    return 0;
}

/* As strict as Python: no overlong forms, no surrogates, nothing above U+10FFFF. */
static bool is_utf8(const uint8_t *at, size_t size) {
    const uint8_t *end = at + size;
    while (at < end) {
        uint64_t word;
        if (end - at >= 8 && (memcpy(&word, at, 8), !(word & 0x8080808080808080u))) {
            at += 8;
            continue;
        }
        uint8_t first = *at++;
        if (first < 0x80) continue;
        if (first < 0xC2 || first > 0xF4) return false;
        int following = first < 0xE0 ? 1 : first < 0xF0 ? 2 : 3;
        uint8_t low = first == 0xE0 ? 0xA0 : first == 0xF0 ? 0x90 : 0x80;
        uint8_t high = first == 0xED ? 0x9F : first == 0xF4 ? 0x8F : 0xBF;
        if (end - at < following || at[0] < low || at[0] > high) return false;
        for (int index = 1; index < following; index++)
            if ((at[index] & 0xC0) != 0x80) return false;
        at += following;
    }
    return true;
}

/* All zeros is an empty buffer. */
typedef struct {
    uint8_t *start;
    size_t used, capacity;
    bool is_out_of_memory;
} Buffer;

static bool buffer_resize(Buffer *buffer, size_t capacity) {
    uint8_t *start = PyMem_Realloc(buffer->start, capacity);
    if (!start) return false;
    buffer->start = start;
    buffer->capacity = capacity;
    return true;
}

/* Where the next `size` bytes go; NULL without memory. */
static inline uint8_t *buffer_extend(Buffer *buffer, size_t size) {
    size_t end = buffer->used + size;
    if (end >= buffer->capacity && !buffer_resize(buffer, end + end / 2 + 64)) {
        buffer->is_out_of_memory = true;
        return NULL;
    }
    buffer->used = end;
    return buffer->start + (end - size);
}

static inline void buffer_append(Buffer *buffer, const void *start, size_t size) {
    uint8_t *at = buffer_extend(buffer, size);
    if (at) memcpy(at, start, size);
}

static void buffer_free(Buffer *buffer) {
    PyMem_Free(buffer->start);
    *buffer = (Buffer){0};
}

#endif
