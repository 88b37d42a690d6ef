/* From results, in the format of `vaylix_storage.encoded`, to replies.

Each function runs twice: first it only counts, then it writes into memory of exactly that size. So
a value is copied once. */

#ifndef VTP2_REPLIES_H
#define VTP2_REPLIES_H

#include "_draft.h"
#include "_frames.h"

enum {
    RESULT_OK, RESULT_NOT_FOUND, RESULT_VALUE, RESULT_BOOL, RESULT_COUNT, RESULT_INTEGER,
    RESULT_VALUES, RESULT_SUM, RESULT_ITEMS, RESULT_EXEC, RESULT_ATOMIC
};
enum { STATUS_OK = 0, STATUS_NOT_FOUND = 2, REPLY_HEAD_BYTES = ID_BYTES + 1 };

/* The tags of results inside the replies to EXEC and ATOMIC. */
static const uint8_t PART_TAGS[RESULT_SUM + 1] = {0, 1, 2, 3, 4, 5, 7, 9};
static const uint8_t OK_RESULT[] = {RESULT_OK};
static const uint8_t QUEUED_RESULT[] = {RESULT_VALUE, 0, 0, 0, 6, 'Q', 'U', 'E', 'U', 'E', 'D'};

typedef struct {
    uint8_t *start; /* NULL while counting. */
    size_t used;
    size_t body_bytes_max; /* Of the frames so far. */
} Output;

static inline void put_bytes(Output *output, const uint8_t *from, size_t size) {
    if (output->start) memcpy(output->start + output->used, from, size);
    output->used += size;
}

static inline void put_number(Output *output, uint64_t number, size_t size) {
    if (output->start) store_number(output->start + output->used, number, size);
    output->used += size;
}

static inline void put_copy(Output *output, Reader *results, size_t size) {
    const uint8_t *from = read_bytes(results, size);
    if (from) put_bytes(output, from, size);
}

/* Copy a count or length, which has 4 bytes in a result and `size` in a reply. */
static inline size_t put_count(Output *output, Reader *results, size_t size) {
    uint64_t count = read_number(results, 4);
    if (count >> 8 * size) reader_fail(results);
    put_number(output, count, size);
    return count;
}

static inline void put_nullable(Output *output, Reader *results) {
    unsigned kind = (unsigned)read_number(results, 1);
    put_number(output, kind == RESULT_VALUE, 1);
    if (kind == RESULT_VALUE) put_copy(output, results, put_count(output, results, 4));
    else if (kind != RESULT_NOT_FOUND) reader_fail(results);
}

static void put_items(Output *output, Reader *results) {
    for (size_t left = put_count(output, results, 2); left && !results->has_failed; left--) {
        put_copy(output, results, put_count(output, results, 2));
        const uint8_t *revision_and_expiry = read_bytes(results, 16);
        put_nullable(output, results);
        if (revision_and_expiry) put_bytes(output, revision_and_expiry, 16);
    }
}

static void put_payload(Output *output, Reader *results, unsigned kind);

/* Recursion is one deep: no kind up to SUM has parts. */
static void put_parts(Output *output, Reader *results, size_t count_bytes) {
    size_t left = put_count(output, results, count_bytes);
    for (; left && !results->has_failed; left--) {
        unsigned kind = read_choice(results, RESULT_SUM);
        put_number(output, PART_TAGS[kind], 1);
        put_payload(output, results, kind);
    }
}

static void put_payload(Output *output, Reader *results, unsigned kind) {
    switch (kind) {
    case RESULT_VALUE: put_copy(output, results, put_count(output, results, 4)); break;
    case RESULT_BOOL: put_copy(output, results, 1); break;
    case RESULT_COUNT:
    case RESULT_INTEGER: put_copy(output, results, 8); break;
    case RESULT_VALUES:
        for (size_t left = put_count(output, results, 4); left && !results->has_failed; left--)
            put_nullable(output, results);
        break;
    case RESULT_SUM: {
        put_copy(output, results, 8);
        bool has_ttl = read_choice(results, 1);
        uint64_t ttl_ms = read_number(results, 8);
        put_number(output, has_ttl, 1);
        if (has_ttl) put_number(output, ttl_ms, 8);
        break;
    }
    case RESULT_ITEMS:
        put_copy(output, results, 8);
        put_items(output, results);
        break;
    case RESULT_EXEC: put_parts(output, results, 4); break;
    case RESULT_ATOMIC:
        put_copy(output, results, 8 + 1 + 8);
        put_parts(output, results, 2);
        put_items(output, results);
        put_number(output, false, 1); /* Without ONCE nothing is a repetition. */
        break;
    }
}

/* The body of the reply to a request, from the next result. */
static inline void put_body(Output *output, Reader *results, const Framing *framing,
                            size_t request) {
    unsigned kind = read_choice(results, RESULT_ATOMIC);
    put_bytes(output, framing_prefix(framing, request) + 1, ID_BYTES);
    put_number(output, kind == RESULT_NOT_FOUND ? STATUS_NOT_FOUND : STATUS_OK, 1);
    put_payload(output, results, kind);
}

static inline void put_frame(Output *output, Reader *results, const Framing *framing,
                             size_t request) {
    size_t frame_at = output->used;
    output->used += HEADER_BYTES;
    put_body(output, results, framing, request);
    size_t body_bytes = output->used - frame_at - HEADER_BYTES;
    if (body_bytes > output->body_bytes_max) output->body_bytes_max = body_bytes;
    if (output->start) frame_seal(output->start + frame_at, body_bytes, false);
}

enum { VALUE_HEAD_BYTES = HEADER_BYTES + REPLY_HEAD_BYTES + 4 };

/* Writes what stands in front of `value` in its uncompressed frame. */
static void put_value_head(uint8_t *head, const Framing *framing, size_t request,
                           const uint8_t *value, size_t size) {
    Output output = {head, HEADER_BYTES, 0};
    put_bytes(&output, framing_prefix(framing, request) + 1, ID_BYTES);
    put_number(&output, STATUS_OK, 1);
    put_number(&output, size, 4);
    frame_seal(head, VALUE_HEAD_BYTES - HEADER_BYTES, false);
    uint32_t crc = (uint32_t)load_number(head + CHECKSUM_AT, 4);
    store_number(head + LENGTH_AT, VALUE_HEAD_BYTES - HEADER_BYTES + size, 4);
    store_number(head + CHECKSUM_AT, crc32_after(crc, value, size), 4);
}

/* The uncompressed frames for one command; for an `Exec` also those for MULTI and its queue. */
static void put_frames(Output *output, Reader *results, const Framing *framing, size_t index) {
    size_t first = framing->firsts[index], last = framing->firsts[index + 1] - 1;
    for (size_t request = first; request < last; request++) {
        Reader fixed = request == first ? reader_of(OK_RESULT, sizeof OK_RESULT)
                                        : reader_of(QUEUED_RESULT, sizeof QUEUED_RESULT);
        put_frame(output, &fixed, framing, request);
    }
    put_frame(output, results, framing, last);
}

#endif
