# What `_native.pyx` uses of the C headers beside it.

cdef extern from "_bytes.h":
    ctypedef struct Reader:
        bint has_failed

    ctypedef struct Buffer:
        uint8_t *start
        size_t used
        size_t capacity
        bint is_out_of_memory

    Reader reader_of(const uint8_t *start, size_t size)
    size_t reader_left(const Reader *reader)
    bint buffer_resize(Buffer *buffer, size_t capacity)
    void buffer_append(Buffer *buffer, const void *start, size_t size)
    void buffer_free(Buffer *buffer)

cdef extern from "_frames.h":
    enum:
        FLAGS_AT
        HEADER_BYTES
        ID_BYTES

    void crc_prepare()
    size_t frame_bytes(const uint8_t *header, size_t payload_bytes_max)
    bint frame_is_intact(const uint8_t *frame, size_t size)
    void frame_seal(uint8_t *frame, size_t payload_bytes, bint is_compressed)
    size_t raw_content_at(const uint8_t *payload, size_t size)

cdef extern from "_draft.h":
    ctypedef struct Draft:
        pass

    ctypedef struct Mark:
        pass

    ctypedef struct Framing:
        void *holes
        uint32_t *firsts
        size_t count

    Mark draft_mark(const Draft *draft)
    void draft_return(Draft *draft, const Mark *mark)
    void draft_clear(Draft *draft)
    void draft_free(Draft *draft)
    bint draft_is_out_of_memory(const Draft *draft)
    size_t draft_command_bytes(const Draft *draft)
    bint draft_finish(Draft *draft, uint8_t *commands, Framing *framing)
    const uint8_t *framing_prefix(const Framing *framing, size_t request)
    size_t framing_body_bytes(const Framing *framing, size_t request)
    void framing_write_body(
        const Framing *framing, size_t request, const uint8_t *commands, uint8_t *body
    )

cdef extern from "_requests.h":
    enum:
        OPCODE_AT
        OPCODE_MULTI
        OPCODE_EXEC
        STEPS_MAX

    ctypedef struct Layout:
        uint8_t tag
        uint8_t traits
        uint8_t step_count
        char *steps

    Layout layouts[256]
    int translate_request(
        Draft *draft,
        const uint8_t *body,
        size_t size,
        size_t payload_bytes_max,
        bint is_queued,
        unsigned *traits,
    )
    void wrap_in_exec(Draft *draft, const Mark *mark, size_t count)
    void end_command(Draft *draft, const Mark *mark, unsigned traits, size_t reply_bytes_max)

cdef extern from "_replies.h":
    enum:
        REPLY_HEAD_BYTES
        VALUE_HEAD_BYTES

    ctypedef struct Output:
        uint8_t *start
        size_t used
        size_t body_bytes_max

    void put_body(Output *output, Reader *results, const Framing *framing, size_t request)
    void put_value_head(
        uint8_t *head, const Framing *framing, size_t request, const uint8_t *value, size_t size
    )
    void put_frames(Output *output, Reader *results, const Framing *framing, size_t index)

cdef extern from "sys/socket.h":
    struct iovec:
        void *iov_base
        size_t iov_len

    struct msghdr:
        iovec *msg_iov
        size_t msg_iovlen

    Py_ssize_t sendmsg(int descriptor, const msghdr *message, int flags)
    Py_ssize_t send(int descriptor, const void *start, size_t size, int flags)
    int MSG_DONTWAIT
    int MSG_NOSIGNAL
