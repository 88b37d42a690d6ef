/* From the body of a request to its log command, by the layouts of `_layouts.py`.

Nothing here reports an error. A request that is wrong in any way is not taken; the Python decoder
then gets it, and says what is wrong. */

#ifndef VTP2_REQUESTS_H
#define VTP2_REQUESTS_H

#include "_frames.h"
#include "_pack.h"

enum { OPCODE_AT = 1 + ID_BYTES, OPCODE_EXPIRE_MS = 0, OPCODE_MULTI = 0x1C, OPCODE_EXEC = 0x1D };
enum { HAS_DEADLINE = 1, HAS_TRACE = 2, HAS_SEQUENCE = 4, METADATA_FLAGS = 7 };
/* Tags of `vaylix_storage.commands` that no opcode stands for. */
enum { TAG_REVISION_GUARD = 1, TAG_VALUE_GUARD = 2 };
enum { TAG_EXPIRE = 9, TAG_EXPIRE_AT = 15, TAG_EXEC = 64, TAG_BOUNDED = 68 };
/* `Trait` of `_layouts.py`. */
enum { WRITES = 1, RETURNS_DATA = 2, IS_QUEUEABLE = 4, IS_PART = 8 };
enum { STEPS_MAX = 3 };

/* One step for each field of the log command; none if the opcode is not native. */
typedef struct {
    uint8_t tag, traits, step_count;
    char steps[STEPS_MAX];
} Layout;

static Layout layouts[256];

typedef struct {
    Reader reader;
    Draft *draft;
    unsigned traits; /* Of all commands so far. */
    size_t batch_keys; /* In the last list of keys or pairs. */
} Translation;

static void translate_command(Translation *translation, const Layout *layout);

static inline uint64_t milliseconds(uint64_t seconds) {
    return seconds > UINT64_MAX / 1000 ? UINT64_MAX : seconds * 1000;
}

static inline void translate_key(Reader *reader, Draft *draft, size_t length_bytes) {
    size_t size = read_number(reader, length_bytes);
    const uint8_t *key = read_bytes(reader, size);
    if (key && is_utf8(key, size)) pack_binary(draft, key, size);
    else reader_fail(reader);
}

static inline void translate_value(Reader *reader, Draft *draft) {
    size_t size = read_number(reader, 4);
    const uint8_t *value = read_bytes(reader, size);
    if (value) pack_binary(draft, value, size);
}

static void translate_optional(Reader *reader, Draft *draft) {
    bool is_present = read_choice(reader, 1);
    pack_optional(draft, is_present, is_present ? read_number(reader, 8) : 0);
}

static inline bool read_expiration(Reader *reader, uint64_t *ttl_ms) {
    enum { NONE, SECONDS, MILLISECONDS };
    unsigned unit = read_choice(reader, MILLISECONDS);
    *ttl_ms = unit == NONE ? 0 : read_number(reader, 8);
    if (unit == SECONDS) *ttl_ms = milliseconds(*ttl_ms);
    return unit != NONE;
}

/* Return the traits that the options add. */
static unsigned translate_set_options(Reader *reader, Draft *draft) {
    uint64_t ttl_ms;
    unsigned condition = read_choice(reader, 2);
    bool has_ttl = read_expiration(reader, &ttl_ms);
    bool keeps_ttl = read_choice(reader, 1);
    bool returns_previous = read_choice(reader, 1);
    /* Older encoders end the payload before the version. */
    bool has_version = reader_left(reader) && read_choice(reader, 1);
    uint64_t version = has_version ? read_number(reader, 8) : 0;
    if (!(condition || has_ttl || keeps_ttl || returns_previous || has_version)) {
        pack_nil(draft);
        return 0;
    }
    pack_array(draft, 5);
    pack_unsigned(draft, condition);
    pack_optional(draft, has_ttl, ttl_ms);
    pack_bool(draft, keeps_ttl);
    pack_bool(draft, returns_previous);
    pack_optional(draft, has_version, version);
    return returns_previous ? RETURNS_DATA : 0;
}

static size_t translate_count(Reader *reader, Draft *draft) {
    size_t count = read_number(reader, 2);
    pack_array(draft, count);
    return count;
}

static size_t translate_batch(Reader *reader, Draft *draft, bool has_values) {
    size_t count = translate_count(reader, draft);
    for (size_t left = count; left && !reader->has_failed; left--) {
        if (has_values) pack_array(draft, 2);
        translate_key(reader, draft, 2);
        if (has_values) translate_value(reader, draft);
    }
    return count;
}

static void translate_guards(Reader *reader, Draft *draft) {
    for (size_t left = translate_count(reader, draft); left && !reader->has_failed; left--) {
        if (read_choice(reader, 1)) {
            pack_struct(draft, TAG_VALUE_GUARD, 2);
            translate_key(reader, draft, 2);
            translate_value(reader, draft);
        } else {
            pack_struct(draft, TAG_REVISION_GUARD, 3);
            translate_key(reader, draft, 2);
            pack_unsigned(draft, read_number(reader, 8));
            translate_optional(reader, draft);
        }
    }
}

static void translate_expire_ms(Reader *reader, Draft *draft) {
    /* The last field decides the tag. */
    Reader ahead = *reader;
    read_bytes(&ahead, read_number(&ahead, 2) + 8);
    pack_struct(draft, read_number(&ahead, 1) ? TAG_EXPIRE_AT : TAG_EXPIRE, 2);
    translate_key(reader, draft, 2);
    pack_unsigned(draft, read_number(reader, 8));
    read_choice(reader, 1);
}

static void translate_parts(Translation *translation) {
    Reader *reader = &translation->reader;
    Draft *draft = translation->draft;
    size_t key_count = 0;
    for (size_t left = translate_count(reader, draft); left && !reader->has_failed; left--) {
        size_t opcode = read_number(reader, 1);
        translation->batch_keys = 1;
        if (opcode == OPCODE_EXPIRE_MS) {
            translate_expire_ms(reader, draft);
            translation->traits |= WRITES;
        } else if (layouts[opcode].traits & IS_PART) {
            translate_command(translation, &layouts[opcode]);
        } else {
            reader_fail(reader);
        }
        key_count += translation->batch_keys;
        if (key_count > UINT16_MAX) reader_fail(reader);
    }
}

/* The letters are explained in `_layouts.py`. Recursion is one deep, since ATOMIC is no part. */
static void translate_command(Translation *translation, const Layout *layout) {
    Reader *reader = &translation->reader;
    Draft *draft = translation->draft;
    uint64_t ttl_ms;
    bool is_set;
    translation->traits |= layout->traits;
    pack_struct(draft, layout->tag, layout->step_count);
    for (int step = 0; step < layout->step_count; step++) {
        switch (layout->steps[step]) {
        case 'k': translate_key(reader, draft, 2); break;
        case 'd': translate_key(reader, draft, 4); break;
        case 'v': translate_value(reader, draft); break;
        case 'K': translation->batch_keys = translate_batch(reader, draft, false); break;
        case 'P': translation->batch_keys = translate_batch(reader, draft, true); break;
        case 's': pack_unsigned(draft, milliseconds(read_number(reader, 8))); break;
        case 'i': pack_signed(draft, (int64_t)read_number(reader, 8)); break;
        case 't': translate_optional(reader, draft); break;
        case 'O': translation->traits |= translate_set_options(reader, draft); break;
        case 'G': translate_guards(reader, draft); break;
        case 'C': translate_parts(translation); break;
        case 'e':
            is_set = read_expiration(reader, &ttl_ms);
            pack_optional(draft, is_set, ttl_ms);
            if (is_set) translation->traits |= WRITES;
            break;
        case 'p':
            is_set = read_choice(reader, 1);
            pack_bool(draft, is_set);
            if (is_set) translation->traits |= WRITES;
            break;
        case 'n':
            read_choice(reader, 0);
            pack_nil(draft);
            break;
        default: reader_fail(reader);
        }
    }
}

/* Add a request to the draft: a command that is native, or MULTI or EXEC, which write nothing.

Return its opcode, and add its traits. Return -1 for any other request; the draft must then return
to a mark. */
static int translate_request(Draft *draft, const uint8_t *body, size_t size,
                             size_t payload_bytes_max, bool is_queued, unsigned *traits) {
    if (size <= OPCODE_AT) return -1;
    unsigned flags = body[0], opcode = body[OPCODE_AT];
    const Layout *layout = &layouts[opcode];
    bool is_bracket = opcode == (is_queued ? OPCODE_EXEC : OPCODE_MULTI);
    bool is_command = is_queued ? layout->traits & IS_QUEUEABLE : layout->step_count;
    if (!is_bracket && !is_command) return -1;

    Translation translation = {reader_of(body + OPCODE_AT + 1, size - OPCODE_AT - 1), draft, 0, 0};
    Reader *reader = &translation.reader;
    if (flags) {
        if (flags & ~(unsigned)METADATA_FLAGS) return -1;
        if (flags & HAS_SEQUENCE && (is_queued || is_bracket)) return -1;
        if (flags & HAS_DEADLINE && read_number(reader, 8) == 0) return -1;
        read_bytes(reader, (flags & HAS_TRACE ? ID_BYTES : 0) + (flags & HAS_SEQUENCE ? 8 : 0));
    }
    if (reader_left(reader) > payload_bytes_max) return -1;

    size_t first_hole = draft_hole_count(draft);
    if (is_command) translate_command(&translation, layout);
    if (reader->has_failed || reader_left(reader)) return -1;
    draft_keep(draft, body, size, first_hole);
    *traits |= translation.traits;
    return (int)opcode;
}

/* Make an `Exec` of the `count` commands since `mark`. */
static void wrap_in_exec(Draft *draft, const Mark *mark, size_t count) {
    uint8_t head[2 + ARRAY_HEAD_BYTES_MAX] = {PACK_ARRAY + 2, TAG_EXEC};
    draft_insert(draft, mark, head, 2 + array_head(head + 2, count));
}

/* End the command that began at `mark`; a write that returns stored data becomes `Bounded`. */
static inline void end_command(Draft *draft, const Mark *mark, unsigned traits,
                               size_t reply_bytes_max) {
    if (traits & WRITES && traits & RETURNS_DATA) {
        const uint8_t head[] = {PACK_ARRAY + 3, TAG_BOUNDED};
        draft_insert(draft, mark, head, sizeof head);
        pack_unsigned(draft, reply_bytes_max);
    }
    draft_count_command(draft, mark);
}

#endif
