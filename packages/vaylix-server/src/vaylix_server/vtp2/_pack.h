/* MessagePack into a draft, always in the shortest form, as msgspec writes it. */

#ifndef VTP2_PACK_H
#define VTP2_PACK_H

#include "_draft.h"

enum { PACK_ARRAY = 0x90, PACK_NIL = 0xC0, PACK_FALSE = 0xC2, ARRAY_HEAD_BYTES_MAX = 5 };

/* A byte for the type, and a number of `size` bytes. */
static inline void pack_head(Draft *draft, unsigned type, uint64_t number, size_t size) {
    uint8_t *at = buffer_extend(&draft->buffers[COMMANDS], 1 + size);
    if (!at) return;
    at[0] = (uint8_t)type;
    store_number(at + 1, number, size);
}

static inline void pack_nil(Draft *draft) {
    pack_head(draft, PACK_NIL, 0, 0);
}

static inline void pack_bool(Draft *draft, bool flag) {
    pack_head(draft, PACK_FALSE + flag, 0, 0);
}

static void pack_unsigned(Draft *draft, uint64_t number) {
    if (number < 128) pack_head(draft, (unsigned)number, 0, 0);
    else if (number <= UINT8_MAX) pack_head(draft, 0xCC, number, 1);
    else if (number <= UINT16_MAX) pack_head(draft, 0xCD, number, 2);
    else if (number <= UINT32_MAX) pack_head(draft, 0xCE, number, 4);
    else pack_head(draft, 0xCF, number, 8);
}

static void pack_signed(Draft *draft, int64_t number) {
    uint64_t bits = (uint64_t)number;
    if (number >= 0) pack_unsigned(draft, bits);
    else if (number >= -32) pack_head(draft, (uint8_t)bits, 0, 0);
    else if (number >= INT8_MIN) pack_head(draft, 0xD0, bits, 1);
    else if (number >= INT16_MIN) pack_head(draft, 0xD1, bits, 2);
    else if (number >= INT32_MIN) pack_head(draft, 0xD2, bits, 4);
    else pack_head(draft, 0xD3, bits, 8);
}

static void pack_optional(Draft *draft, bool is_present, uint64_t number) {
    if (is_present) pack_unsigned(draft, number);
    else pack_nil(draft);
}

static inline void pack_binary(Draft *draft, const uint8_t *from, size_t size) {
    if (size <= UINT8_MAX) pack_head(draft, 0xC4, size, 1);
    else if (size <= UINT16_MAX) pack_head(draft, 0xC5, size, 2);
    else pack_head(draft, 0xC6, size, 4);
    draft_copy(draft, from, size);
}

/* Write the head of an array to `head`, and return its size. */
static inline size_t array_head(uint8_t *head, size_t count) {
    size_t size = count < 16 ? 0 : count <= UINT16_MAX ? 2 : 4;
    head[0] = (uint8_t)(size == 0 ? PACK_ARRAY + count : size == 2 ? 0xDC : 0xDD);
    store_number(head + 1, count, size);
    return 1 + size;
}

static void pack_array(Draft *draft, size_t count) {
    uint8_t head[ARRAY_HEAD_BYTES_MAX];
    buffer_append(&draft->buffers[COMMANDS], head, array_head(head, count));
}

/* Begin a struct with a tag below 128 and fewer than 15 fields. */
static inline void pack_struct(Draft *draft, unsigned tag, size_t field_count) {
    pack_head(draft, PACK_ARRAY + 1 + (unsigned)field_count, tag, 1);
}

#endif
