// The workload `programs`: requests that the caller has encoded, in the file that PROGRAMS in the environment names.
//
// A connection sends the requests of a random program in order, then those of another. All programs have the same shape.
// If they are interleaved, each step in flight belongs to a program of its own, whose previous step is answered.
// The file has big-endian numbers of 32 bits, and texts with such a length before them:
//
//   the number of programs, and of the requests of each; 1 if they are interleaved, else 0
//   for each position in a program: 1 if its request ends a step, else 0; the text with which the usual reply begins
//   for each program: its requests

enum { POSITIONS_MAX = 16 };

static struct { int ends_step; struct iovec usual; uint64_t usual_count; } positions[POSITIONS_MAX];
static uint32_t program_count, position_count, are_interleaved;
static struct iovec *program_requests;

// A running program, and the positions of its next request and its next reply.
typedef struct { uint32_t program, sent, answered; } progress_t;

static uint32_t read_number(FILE *file) {
    uint8_t b[4];
    if (fread(b, 1, 4, file) != 4) fail("the file of programs is cut off");
    return get32(b);
}
static struct iovec read_text(FILE *file) {
    size_t n = read_number(file);
    if (n > REQUEST_MAX) fail("a request of a program is too long");
    struct iovec text = {malloc(n), n};
    if (fread(text.iov_base, 1, n, file) != n) fail("the file of programs is cut off");
    return text;
}

static void read_programs(const char *path) {
    FILE *file = path ? fopen(path, "rb") : NULL;
    if (!file) fail("PROGRAMS names no file");
    program_count = read_number(file), position_count = read_number(file), are_interleaved = read_number(file);
    if (!program_count || !position_count || position_count > POSITIONS_MAX) fail("a program has 1 to 16 requests");
    for (uint32_t i = 0; i < position_count; i++) positions[i].ends_step = read_number(file), positions[i].usual = read_text(file);
    if (!positions[position_count - 1].ends_step) fail("a program ends with a step");
    program_requests = calloc(program_count, position_count * sizeof *program_requests);
    for (size_t i = 0; i < (size_t)program_count * position_count; i++) program_requests[i] = read_text(file);
    fclose(file);
}

// Writes the next request of a program; returns its size, and sets *ends_step.
static size_t program_request(uint8_t *out, progress_t *progress, int *ends_step) {
    if (!progress->sent) progress->program = random64() % program_count;
    struct iovec request = program_requests[(size_t)progress->program * position_count + progress->sent];
    *ends_step = positions[progress->sent].ends_step;
    if (++progress->sent == position_count) progress->sent = 0;
    memcpy(out, request.iov_base, request.iov_len);
    return request.iov_len;
}

static void count_program_reply(progress_t *progress, const uint8_t *reply, size_t n) {
    struct iovec usual = positions[progress->answered].usual;
    positions[progress->answered].usual_count += n >= usual.iov_len && !memcmp(reply, usual.iov_base, usual.iov_len);
    if (++progress->answered == position_count) progress->answered = 0;
}
