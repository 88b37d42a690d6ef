// The workloads of kvload, and their requests in VTP2 and RESP.
//
// A workload is a sequence of steps. A step is one request, or several that a client sends together.

// Declared here, since few machines have zstd.h.
size_t ZSTD_compress(void *to, size_t capacity, const void *from, size_t size, int level);
unsigned ZSTD_isError(size_t code);

enum { HEADER = 14, KEY_BYTES = 14, BATCH_KEYS = 10, VALUE_MAX = 1 << 16, REQUEST_MAX = (BATCH_KEYS + 1) * VALUE_MAX };
enum { STEP_REQUESTS_MAX = 5, CACHED_KEYS = 1000, TEXT_BYTES = 1 << 23 };

typedef enum { NONE, PING, GET, SET, SET_EX, SET_NX_PX, UNLOCK, DEL, EXISTS, INCR, EXPIRE, MGET, MSET, MULTI, EXEC, COMMANDS } command_t;

static const struct {
    const char *name;
    uint8_t opcode;
    const char *prefix;                         // of its keys: counters and locks have their own
    int keys, has_values, counts_keys;          // counts_keys: in VTP2 their number comes first
    const char *options[3];                     // in RESP
} COMMAND[COMMANDS] = {
    [PING] = {"PING", 0x02},
    [GET] = {"GET", 0x03, "bench:", 1},
    [SET] = {"SET", 0x06, "bench:", 1, 1},
    [SET_EX] = {"SET", 0x06, "bench:", 1, 1, 0, {"EX"}},
    [SET_NX_PX] = {"SET", 0x06, "mutex:", 1, 1, 0, {"NX", "PX", "30000"}},
    [UNLOCK] = {"DEL", 0x08, "mutex:", 1, 0, 1},
    [DEL] = {"DEL", 0x08, "bench:", 1, 0, 1},
    [EXISTS] = {"EXISTS", 0x09, "bench:", 1},
    [INCR] = {"INCR", 0x0C, "count:", 1},
    [EXPIRE] = {"EXPIRE", 0x0E, "count:", 1},
    [MGET] = {"MGET", 0x0A, "bench:", BATCH_KEYS, 0, 1},
    [MSET] = {"MSET", 0x0B, "bench:", BATCH_KEYS, 1, 1},
    [MULTI] = {"MULTI", 0x1C},
    [EXEC] = {"EXEC", 0x1D},
};

// Each step is one of the choices, by their shares in percent.
typedef struct {
    const char *name;
    struct { int share; command_t commands[STEP_REQUESTS_MAX + 1]; } choices[5];
} workload_t;

static const workload_t WORKLOADS[] = {
    {"ping", {{100, {PING}}}},
    {"get", {{100, {GET}}}},
    {"set", {{100, {SET}}}},
    {"setex", {{100, {SET_EX}}}},
    {"exists", {{100, {EXISTS}}}},
    {"incr", {{100, {INCR}}}},
    {"mget", {{100, {MGET}}}},
    {"mset", {{100, {MSET}}}},
    {"lock", {{100, {SET_NX_PX}}}},             // the next step of the connection is its UNLOCK
    {"ratelimit", {{100, {INCR, EXPIRE}}}},
    {"multi", {{100, {MULTI, SET, INCR, EXPIRE, EXEC}}}},
    {"mixed", {{70, {GET}}, {30, {SET}}}},
    {"everyday", {{70, {GET}}, {15, {SET_EX}}, {5, {INCR}}, {5, {DEL}}, {5, {MGET}}}},
    {"programs", {{100, {NONE}}}},              // see kvload_programs.h
    {"fill", {{100, {SET}}}},                   // these two write each key once, and stop
    {"fillex", {{100, {SET_EX}}}},
    {"login", {{100, {NONE}}}},                 // connects, logs in and closes, one after the other
    {"visit", {{100, {GET}}}},                  // the same with a GET before it closes
    {NULL},
};

static int resp, value_bytes;
static size_t compress_from = SIZE_MAX;
static uint64_t keys, lifetime_seconds = 3600, rng = 88172645463325252ULL;
static uint8_t values[TEXT_BYTES + VALUE_MAX + 128];

static void fail(const char *why) { fprintf(stderr, "kvload: %s\n", why); exit(1); }
static uint64_t random64(void) { rng ^= rng << 13; rng ^= rng >> 7; return rng ^= rng << 17; }
static uint8_t *put16(uint8_t *b, uint16_t v) { b[0] = v >> 8; b[1] = v; return b + 2; }
static uint8_t *put32(uint8_t *b, uint32_t v) { return put16(put16(b, v >> 16), v); }
static uint8_t *put64(uint8_t *b, uint64_t v) { return put32(put32(b, v >> 32), v); }
static uint32_t get32(const uint8_t *b) { return (uint32_t)b[0] << 24 | b[1] << 16 | b[2] << 8 | b[3]; }

// Records in JSON, which zstd shrinks to between a third and a fifth.
static void make_values(void) {
    static const char *states[] = {"new", "active", "suspended", "closed"};
    uint64_t needed = keys * (value_bytes + 1);
    for (char *at = (char *)values; at < (char *)values + (needed < TEXT_BYTES ? needed : TEXT_BYTES + VALUE_MAX);)
        at += sprintf(at, "{\"account\":%u,\"status\":\"%s\",\"session\":\"%016llx\",\"balance\":%u},",
                      (unsigned)(random64() % 1000000), states[random64() % 4], (unsigned long long)random64(),
                      (unsigned)(random64() % 100000));
}
// Each key has its own value: with a common one, a server would compress a single reply.
static const uint8_t *value_of(uint64_t key) { return values + key * (value_bytes + 1) % TEXT_BYTES; }

// The key at `position` of a command; those of one command are spread over all keys.
static const char *key_name(command_t command, uint64_t key, int position) {
    static char name[KEY_BYTES + 1];
    if (position) key = (key + position * (keys / BATCH_KEYS + 1)) % keys;
    memcpy(name, COMMAND[command].prefix, 6);
    for (char *digit = name + KEY_BYTES; digit > name + 6; key /= 10) *--digit = '0' + key % 10;
    return name;
}

static size_t frame(uint8_t *out, const uint8_t *payload, size_t n, int compressed) {
    memcpy(out, "VTP2\x02", 5), out[5] = compressed;
    if (compressed) n = ZSTD_compress(out + HEADER, REQUEST_MAX - HEADER, payload, n, 3);
    else memcpy(out + HEADER, payload, n);
    if (ZSTD_isError(n)) fail("zstd has failed");
    put32(put32(out + 6, n), crc32(0, out + HEADER, n));
    return HEADER + n;
}

static size_t vtp2_request(uint8_t *out, command_t command, uint64_t key) {
    static uint8_t body[REQUEST_MAX];
    static uint64_t request_id;
    uint8_t *b = body;
    *b++ = 0;                                   // metadata flags
    b = put64(put64(b, 0), ++request_id);
    *b++ = COMMAND[command].opcode;
    if (COMMAND[command].counts_keys) b = put16(b, COMMAND[command].keys);
    for (int i = 0; i < COMMAND[command].keys; i++) {
        b = mempcpy(put16(b, KEY_BYTES), key_name(command, key, i), KEY_BYTES);
        if (COMMAND[command].has_values) b = mempcpy(put32(b, value_bytes), value_of((key + i) % keys), value_bytes);
    }
    // The options of a SET: condition, unit of the lifetime and its amount, three that are off.
    switch (command) {
    case PING: *b++ = 0; break;
    case EXPIRE: b = put64(b, lifetime_seconds); break;
    case SET: b = mempcpy(b, "\0\0\0\0\0", 5); break;
    case SET_EX: b = mempcpy(put64(mempcpy(b, "\0\1", 2), lifetime_seconds), "\0\0\0", 3); break;
    case SET_NX_PX: b = mempcpy(put64(mempcpy(b, "\1\2", 2), 30000), "\0\0\0", 3); break;
    default: break;
    }
    return frame(out, body, b - body, (size_t)(b - body) >= compress_from);
}

// Without sprintf, which would cost more than the server needs for the request.
static char *decimal(char *b, uint64_t number) {
    if (number > 9) b = decimal(b, number / 10);
    *b++ = '0' + number % 10;
    return b;
}
static uint8_t *resp_line(uint8_t *b, char kind, uint64_t number) {
    *b = kind;
    return mempcpy(decimal((char *)b + 1, number), "\r\n", 2);
}
static uint8_t *resp_bulk(uint8_t *b, const void *data, size_t n) { return mempcpy(mempcpy(resp_line(b, '$', n), data, n), "\r\n", 2); }
static uint8_t *resp_word(uint8_t *b, const char *word) { return resp_bulk(b, word, strlen(word)); }

static size_t resp_request(uint8_t *out, command_t command, uint64_t key) {
    int options = 0, has_lifetime = command == SET_EX || command == EXPIRE;
    while (options < 3 && COMMAND[command].options[options]) options++;
    int words = 1 + COMMAND[command].keys * (1 + COMMAND[command].has_values) + options + has_lifetime;
    uint8_t *b = resp_word(resp_line(out, '*', words), COMMAND[command].name);
    for (int i = 0; i < COMMAND[command].keys; i++) {
        b = resp_bulk(b, key_name(command, key, i), KEY_BYTES);
        if (COMMAND[command].has_values) b = resp_bulk(b, value_of((key + i) % keys), value_bytes);
    }
    for (int i = 0; i < options; i++) b = resp_word(b, COMMAND[command].options[i]);
    char digits[20];
    if (has_lifetime) b = resp_bulk(b, digits, decimal(digits, lifetime_seconds) - digits);
    return b - out;
}

// With few keys each request is encoded once: checksums and compression would measure this program.
static size_t request(uint8_t *out, command_t command, uint64_t key) {
    static struct iovec cache[COMMANDS][CACHED_KEYS];
    size_t (*encode)(uint8_t *, command_t, uint64_t) = resp ? resp_request : vtp2_request;
    if (keys > CACHED_KEYS) return encode(out, command, key);
    struct iovec *cached = &cache[command][key];
    if (cached->iov_base) {
        memcpy(out, cached->iov_base, cached->iov_len);
    } else {
        cached->iov_len = encode(out, command, key);
        cached->iov_base = memcpy(malloc(cached->iov_len), out, cached->iov_len);
    }
    return cached->iov_len;
}

static const command_t *choose_step(const workload_t *workload) {
    int choice = 0;
    for (int dice = random64() % 100; dice >= workload->choices[choice].share; choice++) dice -= workload->choices[choice].share;
    return workload->choices[choice].commands;
}
