/* Reads and writes MessagePack. Each function that reads checks its bounds, and returns false for
 * anything but the type that it names; the position is then unspecified. */
#ifndef VAYLIX_MESSAGEPACK_H
#define VAYLIX_MESSAGEPACK_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

typedef struct {
    const uint8_t *data;
    size_t size;
} Slice;

typedef struct {
    const uint8_t *at;
    const uint8_t *end;
} Reader;

static inline bool mp_advance(Reader *reader, uint64_t size) {
    if ((uint64_t)(reader->end - reader->at) < size) return false;
    reader->at += size;
    return true;
}

static inline bool mp_byte(Reader *reader, uint8_t *byte) {
    if (reader->at == reader->end) return false;
    *byte = *reader->at++;
    return true;
}

/* A big-endian number of `width` bytes. */
static inline bool mp_number(Reader *reader, size_t width, uint64_t *number) {
    const uint8_t *digits = reader->at;
    if (!mp_advance(reader, width)) return false;
    uint64_t sum = 0;
    for (size_t index = 0; index < width; index++) sum = sum << 8 | digits[index];
    *number = sum;
    return true;
}

/* Moves on only if the next value is nil. */
static inline bool mp_nil(Reader *reader) {
    if (reader->at == reader->end || *reader->at != 0xC0) return false;
    reader->at++;
    return true;
}

static inline bool mp_bool(Reader *reader, bool *flag) {
    uint8_t type;
    if (!mp_byte(reader, &type) || (type & 0xFE) != 0xC2) return false;
    *flag = type & 1;
    return true;
}

/* An integer of any width; a negative one in two's complement. */
static inline bool mp_integer(Reader *reader, uint64_t *bits, bool *is_negative) {
    uint8_t type;
    if (!mp_byte(reader, &type)) return false;
    if (type < 0x80 || type >= 0xE0) {
        *is_negative = type >= 0xE0;
        *bits = *is_negative ? ~(uint64_t)0xFF | type : type;
        return true;
    }
    if (type < 0xCC || type > 0xD3) return false;
    size_t width = (size_t)1 << (type & 3);
    if (!mp_number(reader, width, bits)) return false;
    *is_negative = type >= 0xD0 && *bits >> (8 * width - 1);
    if (*is_negative && width < 8) *bits |= UINT64_MAX << 8 * width;
    return true;
}

static inline bool mp_unsigned(Reader *reader, uint64_t *number) {
    bool is_negative = false;
    return mp_integer(reader, number, &is_negative) && !is_negative;
}

static inline bool mp_signed(Reader *reader, int64_t *number) {
    uint64_t bits;
    bool is_negative = false;
    if (!mp_integer(reader, &bits, &is_negative) || (!is_negative && bits >> 63)) return false;
    *number = (int64_t)bits;
    return true;
}

static inline bool mp_bytes(Reader *reader, Slice *slice) {
    uint8_t type;
    uint64_t size;
    if (!mp_byte(reader, &type)) return false;
    bool has_size = type == 0xC4 ? mp_number(reader, 1, &size)
                  : type == 0xC5 ? mp_number(reader, 2, &size)
                                 : type == 0xC6 && mp_number(reader, 4, &size);
    if (!has_size) return false;
    slice->data = reader->at;
    slice->size = (size_t)size;
    return mp_advance(reader, size);
}

/* The header of an array. */
static inline bool mp_array(Reader *reader, uint32_t *count) {
    uint8_t type;
    if (!mp_byte(reader, &type)) return false;
    uint64_t number = type & 0x0F;
    if ((type & 0xF0) != 0x90) {
        if (type != 0xDC && type != 0xDD) return false;
        if (!mp_number(reader, type == 0xDC ? 2 : 4, &number)) return false;
    }
    *count = (uint32_t)number;
    return true;
}

static inline bool mp_array_of(Reader *reader, uint32_t expected) {
    uint32_t count;
    return mp_array(reader, &count) && count == expected;
}

/* Moves behind one value of any type, without recursion. */
static bool mp_skip(Reader *reader) {
    for (uint64_t left = 1; left > 0; left--) {
        uint8_t type;
        uint64_t size = 0, items = 0;
        bool is_valid = true;
        if (!mp_byte(reader, &type) || type == 0xC1) return false;
        if (type < 0x80 || type >= 0xE0 || (type >= 0xC0 && type <= 0xC3)) {
            continue;
        } else if (type < 0x90) { /* fixmap */
            items = 2 * (type & 0x0F);
        } else if (type < 0xA0) { /* fixarray */
            items = type & 0x0F;
        } else if (type < 0xC0) { /* fixstr */
            size = type & 0x1F;
        } else if (type <= 0xC6) { /* bin */
            is_valid = mp_number(reader, (size_t)1 << (type - 0xC4), &size);
        } else if (type <= 0xC9) { /* ext */
            is_valid = mp_number(reader, (size_t)1 << (type - 0xC7), &size);
            size += 1;
        } else if (type <= 0xD3) { /* float, uint, int */
            size = 1u << (type & 3);
        } else if (type <= 0xD8) { /* fixext */
            size = 1 + (1u << (type - 0xD4));
        } else if (type <= 0xDB) { /* str */
            is_valid = mp_number(reader, (size_t)1 << (type - 0xD9), &size);
        } else { /* array, map */
            is_valid = mp_number(reader, type & 1 ? 4 : 2, &items);
            if (type >= 0xDE) items *= 2;
        }
        if (!is_valid || !mp_advance(reader, size)) return false;
        /* Each value takes a byte at least, so `left` cannot overflow. */
        left += items;
        if (left - 1 > (uint64_t)(reader->end - reader->at)) return false;
    }
    return true;
}

static inline char *vx_dump_field(char *at, int marker, uint64_t number, int width) {
    *at++ = (char)marker;
    while (width--) *at++ = (char)(number >> 8 * width);
    return at;
}

static inline char *vx_dump_number(char *at, uint64_t number) {
    if (number < 0x80) return vx_dump_field(at, (int)number, 0, 0);
    if (number <= UINT8_MAX) return vx_dump_field(at, 0xCC, number, 1);
    if (number <= UINT16_MAX) return vx_dump_field(at, 0xCD, number, 2);
    if (number <= UINT32_MAX) return vx_dump_field(at, 0xCE, number, 4);
    return vx_dump_field(at, 0xCF, number, 8);
}

static inline char *vx_dump_bytes(char *at, const char *bytes, uint32_t size) {
    if (size <= UINT8_MAX) at = vx_dump_field(at, 0xC4, size, 1);
    else if (size <= UINT16_MAX) at = vx_dump_field(at, 0xC5, size, 2);
    else at = vx_dump_field(at, 0xC6, size, 4);
    memcpy(at, bytes, size);
    return at + size;
}

#endif
