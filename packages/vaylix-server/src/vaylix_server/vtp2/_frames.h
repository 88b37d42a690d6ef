/* The header of a frame, and zstd frames that hold their content as it is. */

#ifndef VTP2_FRAMES_H
#define VTP2_FRAMES_H

#include "_bytes.h"
#include "_crc32.h"

enum { FLAGS_AT = 5, LENGTH_AT = 6, CHECKSUM_AT = 10, HEADER_BYTES = 14, ID_BYTES = 16 };

static const char MAGIC_AND_VERSION[] = "VTP2\x02";

/* The size of the frame with this header; 0 if the header is wrong. */
static inline size_t frame_bytes(const uint8_t *header, size_t payload_bytes_max) {
    size_t length = load_number(header + LENGTH_AT, 4);
    bool is_known = !memcmp(header, MAGIC_AND_VERSION, FLAGS_AT) && header[FLAGS_AT] <= 1;
    return is_known && length <= payload_bytes_max ? HEADER_BYTES + length : 0;
}

static inline bool frame_is_intact(const uint8_t *frame, size_t size) {
    return crc32_of(frame + HEADER_BYTES, size - HEADER_BYTES)
           == load_number(frame + CHECKSUM_AT, 4);
}

/* Write the header in front of a payload that is in place. */
static inline void frame_seal(uint8_t *frame, size_t payload_bytes, bool is_compressed) {
    memcpy(frame, MAGIC_AND_VERSION, FLAGS_AT);
    frame[FLAGS_AT] = is_compressed;
    store_number(frame + LENGTH_AT, payload_bytes, 4);
    store_number(frame + CHECKSUM_AT, crc32_of(frame + HEADER_BYTES, payload_bytes), 4);
}

/* Where the content begins if the payload is one zstd frame of one raw block; otherwise 0.

That is what a compressor makes of most short requests (RFC 8878, sections 3.1.1.1 and 3.1.1.2). */
static inline size_t raw_content_at(const uint8_t *payload, size_t size) {
    enum { SINGLE_SEGMENT = 0x20, TWO_SIZE_BYTES = 0x40, LAST_RAW_BLOCK = 1 };
    if (size < 10 || memcmp(payload, "\x28\xb5\x2f\xfd", 4)) return 0;
    size_t declared, block_at;
    if (payload[4] == SINGLE_SEGMENT) {
        declared = payload[5];
        block_at = 6;
    } else if (payload[4] == (SINGLE_SEGMENT | TWO_SIZE_BYTES)) {
        declared = 256 + (payload[5] | (size_t)payload[6] << 8);
        block_at = 7;
    } else {
        return 0;
    }
    const uint8_t *block = payload + block_at;
    size_t header = block[0] | (size_t)block[1] << 8 | (size_t)block[2] << 16;
    bool is_raw = header == (declared << 3 | LAST_RAW_BLOCK) && block_at + 3 + declared == size;
    return is_raw ? block_at + 3 : 0;
}

#endif
