/* A run while it is decoded, and what a finished run remembers of its requests.

The server may ask for any command as the requests that it came from, so their bodies are kept. Long
keys and values are holes: the draft only points at them. They are copied once, into the finished
commands, and a body is put together again from there. Offsets have 32 bits; the codec ends a run
long before that. */

#ifndef VTP2_DRAFT_H
#define VTP2_DRAFT_H

#include "_bytes.h"

enum { HOLE_BYTES_MIN = 64, DRAFT_IDLE_BYTES_MAX = 1 << 20 };

typedef struct {
    const uint8_t *from; /* Valid until the draft is finished. */
    uint32_t size;
    uint32_t body_at;
    uint32_t command_at; /* Without the earlier holes in a draft, with them in a run. */
} Hole;

typedef struct {
    uint32_t body_at, first_hole;
} Kept;

/* The buffers of a draft: `Hole`s, a `Kept` for each request, the number of the first request of
each command, bodies, and MessagePack. In the order of their alignment. */
enum { HOLES, REQUESTS, FIRSTS, BODIES, COMMANDS, BUFFER_COUNT };

typedef struct {
    Buffer buffers[BUFFER_COUNT];
    size_t hole_bytes;
} Draft;

/* A state to which a draft can return. */
typedef struct {
    size_t used[BUFFER_COUNT];
    size_t hole_bytes;
} Mark;

/* `requests` and `firsts` have one more element, for the end of the last. */
typedef struct {
    Hole *holes; /* The start of the one allocation. */
    Kept *requests;
    uint32_t *firsts;
    uint8_t *bodies;
    size_t count;
} Framing;

static inline Mark draft_mark(const Draft *draft) {
    Mark mark = {.hole_bytes = draft->hole_bytes};
    for (int each = 0; each < BUFFER_COUNT; each++) mark.used[each] = draft->buffers[each].used;
    return mark;
}

static inline void draft_return(Draft *draft, const Mark *mark) {
    for (int each = 0; each < BUFFER_COUNT; each++) draft->buffers[each].used = mark->used[each];
    draft->hole_bytes = mark->hole_bytes;
}

static inline void draft_clear(Draft *draft) {
    for (int each = 0; each < BUFFER_COUNT; each++) {
        Buffer *buffer = &draft->buffers[each];
        if (buffer->capacity > DRAFT_IDLE_BYTES_MAX) buffer_free(buffer);
        buffer->used = 0;
    }
    draft->hole_bytes = 0;
}

static void draft_free(Draft *draft) {
    for (int each = 0; each < BUFFER_COUNT; each++) buffer_free(&draft->buffers[each]);
}

static inline bool draft_is_out_of_memory(const Draft *draft) {
    bool is_out = false;
    for (int each = 0; each < BUFFER_COUNT; each++) is_out |= draft->buffers[each].is_out_of_memory;
    return is_out;
}

static inline size_t draft_command_bytes(const Draft *draft) {
    return draft->buffers[COMMANDS].used + draft->hole_bytes;
}

static inline size_t draft_hole_count(const Draft *draft) {
    return draft->buffers[HOLES].used / sizeof(Hole);
}

static inline Hole *draft_hole(Draft *draft, size_t number) {
    return (Hole *)draft->buffers[HOLES].start + number;
}

/* Append bytes of a request to the commands. */
static inline void draft_copy(Draft *draft, const uint8_t *from, size_t size) {
    if (size < HOLE_BYTES_MIN) {
        buffer_append(&draft->buffers[COMMANDS], from, size);
        return;
    }
    Hole hole = {from, (uint32_t)size, 0, (uint32_t)draft->buffers[COMMANDS].used};
    buffer_append(&draft->buffers[HOLES], &hole, sizeof hole);
    draft->hole_bytes += size;
}

/* Put bytes in front of the commands that were written since `mark`. */
static void draft_insert(Draft *draft, const Mark *mark, const uint8_t *from, size_t size) {
    Buffer *commands = &draft->buffers[COMMANDS];
    size_t at = mark->used[COMMANDS], moved = commands->used - at;
    if (!buffer_extend(commands, size)) return;
    memmove(commands->start + at + size, commands->start + at, moved);
    memcpy(commands->start + at, from, size);
    for (size_t hole = mark->used[HOLES] / sizeof(Hole); hole < draft_hole_count(draft); hole++)
        draft_hole(draft, hole)->command_at += (uint32_t)size;
}

/* Keep the body of a request, in which the holes from `first_hole` on lie. */
static inline void draft_keep(Draft *draft, const uint8_t *body, size_t size, size_t first_hole) {
    Buffer *bodies = &draft->buffers[BODIES];
    const uint8_t *end = body + size;
    Kept kept = {(uint32_t)bodies->used, (uint32_t)first_hole};
    buffer_append(&draft->buffers[REQUESTS], &kept, sizeof kept);
    for (size_t number = first_hole; number < draft_hole_count(draft); number++) {
        Hole *hole = draft_hole(draft, number);
        buffer_append(bodies, body, (size_t)(hole->from - body));
        hole->body_at = (uint32_t)bodies->used;
        body = hole->from + hole->size;
    }
    buffer_append(bodies, body, (size_t)(end - body));
}

/* Make one command of the requests since `mark`. */
static inline void draft_count_command(Draft *draft, const Mark *mark) {
    uint32_t first = (uint32_t)(mark->used[REQUESTS] / sizeof(Kept));
    buffer_append(&draft->buffers[FIRSTS], &first, sizeof first);
}

/* Write the `draft_command_bytes` of at least one command, and fill in their framing.

False without memory, also if the draft has lacked it before. */
static bool draft_finish(Draft *draft, uint8_t *commands, Framing *framing) {
    Buffer *buffers = draft->buffers;
    Mark end = draft_mark(draft);
    Kept last = {(uint32_t)buffers[BODIES].used, (uint32_t)draft_hole_count(draft)};
    buffer_append(&buffers[REQUESTS], &last, sizeof last);
    draft_count_command(draft, &end);
    if (draft_is_out_of_memory(draft)) return false;

    size_t copied = 0, written = 0;
    for (size_t number = 0; number < draft_hole_count(draft); number++) {
        Hole *hole = draft_hole(draft, number);
        size_t before = hole->command_at - copied;
        memcpy(commands + written, buffers[COMMANDS].start + copied, before);
        memcpy(commands + written + before, hole->from, hole->size);
        hole->command_at = (uint32_t)(written + before);
        copied += before;
        written += before + hole->size;
    }
    memcpy(commands + written, buffers[COMMANDS].start + copied, buffers[COMMANDS].used - copied);

    size_t at[COMMANDS + 1] = {0};
    for (int each = 0; each < COMMANDS; each++) at[each + 1] = at[each] + buffers[each].used;
    uint8_t *memory = PyMem_Malloc(at[COMMANDS]);
    if (!memory) return false;
    for (int each = 0; each < COMMANDS; each++)
        if (buffers[each].used) memcpy(memory + at[each], buffers[each].start, buffers[each].used);
    *framing = (Framing){(Hole *)memory, (Kept *)(memory + at[REQUESTS]),
                         (uint32_t *)(memory + at[FIRSTS]), memory + at[BODIES],
                         end.used[FIRSTS] / sizeof(uint32_t)};
    return true;
}

/* The start of a body. No hole lies in its flags, request id and opcode. */
static inline const uint8_t *framing_prefix(const Framing *framing, size_t request) {
    return framing->bodies + framing->requests[request].body_at;
}

static size_t framing_body_bytes(const Framing *framing, size_t request) {
    const Kept *kept = &framing->requests[request];
    size_t size = kept[1].body_at - kept[0].body_at;
    for (size_t hole = kept[0].first_hole; hole < kept[1].first_hole; hole++)
        size += framing->holes[hole].size;
    return size;
}

static void framing_write_body(const Framing *framing, size_t request, const uint8_t *commands,
                               uint8_t *body) {
    const Kept *kept = &framing->requests[request];
    size_t copied = kept[0].body_at;
    for (size_t number = kept[0].first_hole; number < kept[1].first_hole; number++) {
        const Hole *hole = &framing->holes[number];
        size_t before = hole->body_at - copied;
        memcpy(body, framing->bodies + copied, before);
        memcpy(body + before, commands + hole->command_at, hole->size);
        copied += before;
        body += before + hole->size;
    }
    memcpy(body, framing->bodies + copied, kept[1].body_at - copied);
}

#endif
