/* The CRC-32 of zlib: by tables, and by carry-less multiplication where the processor has it.

The second way follows Gopal et al., "Fast CRC Computation for Generic Polynomials Using PCLMULQDQ
Instruction": it folds the input into 16 bytes with the same remainder. The tables do the rest. */

#ifndef VTP2_CRC32_H
#define VTP2_CRC32_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

static uint32_t crc_tables[16][256];

/* Polynomials have their highest power in the lowest bit. */
static uint32_t crc_times_x(uint32_t remainder, unsigned times) {
    while (times--) remainder = remainder >> 1 ^ (remainder & 1 ? 0xEDB88320u : 0);
    return remainder;
}

/* Advance over `size` bytes, 4 to 16, whose lookups do not depend on each other. */
static inline uint32_t crc_step(uint32_t crc, const uint8_t *at, int size) {
    uint32_t next = 0;
#pragma GCC unroll 16
    for (int index = size - 1; index >= 0; index--) {
        uint8_t carried = index < 4 ? (uint8_t)(crc >> 8 * index) : 0;
        next ^= crc_tables[size - 1 - index][at[index] ^ carried];
    }
    return next;
}

static uint32_t crc_by_tables(uint32_t crc, const uint8_t *at, size_t size) {
    for (; size >= 16; at += 16, size -= 16) crc = crc_step(crc, at, 16);
    for (; size >= 4; at += 4, size -= 4) crc = crc_step(crc, at, 4);
    for (; size; at++, size--) crc = crc_tables[0][*at ^ (crc & 255)] ^ crc >> 8;
    return crc;
}

#if defined(__x86_64__) && defined(__GNUC__)
#define CRC_CAN_FOLD 1
#include <immintrin.h>

enum { CRC_LANES = 8, CRC_STRIDE = 16 * CRC_LANES };

static bool crc_has_clmul, crc_has_wide_clmul;
/* The factors that move 16 bytes forward by 16 bytes, and by a stride. */
static __m128i crc_near, crc_far;

static __m128i crc_factors(unsigned bytes) {
    uint32_t one = 0x80000000u;
    return _mm_set_epi64x((int64_t)crc_times_x(one, 8 * bytes - 32) << 1,
                          (int64_t)crc_times_x(one, 8 * bytes + 32) << 1);
}

static inline __m128i crc_load(const uint8_t *at) {
    return _mm_loadu_si128((const __m128i *)at);
}

__attribute__((target("pclmul")))
static inline __m128i crc_fold(__m128i lane, __m128i factors, __m128i next) {
    return _mm_clmulepi64_si128(lane, factors, 0x00) ^ _mm_clmulepi64_si128(lane, factors, 0x11)
           ^ next;
}

__attribute__((target("pclmul")))
static void crc_fold_strides(__m128i *lanes, const uint8_t *at, size_t count) {
    for (; count; count--, at += CRC_STRIDE)
        for (int lane = 0; lane < CRC_LANES; lane++)
            lanes[lane] = crc_fold(lanes[lane], crc_far, crc_load(at + 16 * lane));
}

/* The same, two lanes in one instruction. */
__attribute__((target("avx2,vpclmulqdq")))
static void crc_fold_strides_wide(__m128i *lanes, const uint8_t *at, size_t count) {
    __m256i factors = _mm256_broadcastsi128_si256(crc_far), pairs[CRC_LANES / 2];
    for (int pair = 0; pair < CRC_LANES / 2; pair++)
        pairs[pair] = _mm256_loadu_si256((const __m256i *)lanes + pair);
    for (; count; count--, at += CRC_STRIDE)
        for (int pair = 0; pair < CRC_LANES / 2; pair++)
            pairs[pair] = _mm256_clmulepi64_epi128(pairs[pair], factors, 0x00)
                          ^ _mm256_clmulepi64_epi128(pairs[pair], factors, 0x11)
                          ^ _mm256_loadu_si256((const __m256i *)at + pair);
    for (int pair = 0; pair < CRC_LANES / 2; pair++)
        _mm256_storeu_si256((__m256i *)lanes + pair, pairs[pair]);
}

/* `size` is at least 16. */
__attribute__((target("pclmul")))
static uint32_t crc_by_folding(uint32_t crc, const uint8_t *at, size_t size) {
    const uint8_t *end = at + size;
    __m128i folded = crc_load(at) ^ _mm_cvtsi32_si128((int)crc);
    size_t strides = size / CRC_STRIDE;
    if (strides < 2) {
        at += 16;
    } else {
        __m128i lanes[CRC_LANES] = {folded};
        for (int lane = 1; lane < CRC_LANES; lane++) lanes[lane] = crc_load(at + 16 * lane);
        /* Short input takes the narrow way on every processor, so tests reach both. */
        if (crc_has_wide_clmul && strides >= 4)
            crc_fold_strides_wide(lanes, at + CRC_STRIDE, strides - 1);
        else
            crc_fold_strides(lanes, at + CRC_STRIDE, strides - 1);
        at += strides * CRC_STRIDE;
        folded = lanes[0];
        for (int lane = 1; lane < CRC_LANES; lane++)
            folded = crc_fold(folded, crc_near, lanes[lane]);
    }
    for (; end - at >= 16; at += 16) folded = crc_fold(folded, crc_near, crc_load(at));
    return crc_by_tables(crc_step(0, (const uint8_t *)&folded, 16), at, (size_t)(end - at));
}
#endif

/* Call once, before the first checksum. */
static void crc_prepare(void) {
    for (unsigned table = 0; table < 16; table++)
        for (uint32_t byte = 0; byte < 256; byte++)
            crc_tables[table][byte] = crc_times_x(table ? crc_tables[table - 1][byte] : byte, 8);
#ifdef CRC_CAN_FOLD
    crc_has_clmul = __builtin_cpu_supports("pclmul");
    crc_has_wide_clmul = __builtin_cpu_supports("avx2") && __builtin_cpu_supports("vpclmulqdq");
    crc_near = crc_factors(16);
    crc_far = crc_factors(CRC_STRIDE);
#endif
}

/* Continues the checksum `crc`; 0 begins one. */
static inline uint32_t crc32_after(uint32_t crc, const uint8_t *at, size_t size) {
#ifdef CRC_CAN_FOLD
    if (size >= 48 && crc_has_clmul) return ~crc_by_folding(~crc, at, size);
#endif
    return ~crc_by_tables(~crc, at, size);
}

static inline uint32_t crc32_of(const uint8_t *at, size_t size) { return crc32_after(0, at, size); }

#endif
