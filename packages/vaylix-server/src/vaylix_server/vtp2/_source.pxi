# The requests behind a run, and their replies. A part of `_native.pyx`.

cdef object OK = vtp.Ok()
cdef object QUEUED = vtp.Queued()
cdef object decode_request = vtp.decode_request


@cython.final
@cython.no_gc  # A codec holds none of its runs.
@cython.freelist(64)
cdef class Source:
    """A `wire_protocols.RunSource`. It holds the commands of its run, and nothing of the input."""

    cdef NativeCodec codec
    cdef bytes commands
    cdef Framing framing

    def __dealloc__(self):
        PyMem_Free(self.framing.holes)

    def send_results(self, size_t first, bytes results not None, /):
        cdef Reader reader = reader_of(_start(results), PyBytes_GET_SIZE(results))
        cdef size_t index = first
        cdef bytes frames = self._plain_frames(&reader, &index)
        if not reader_left(&reader):
            return frames
        parts = [frames]
        while reader_left(&reader):
            parts.append(self._opening(index))
            parts.append(self._special_frame(&reader, self.framing.firsts[index + 1] - 1))
            index += 1
            parts.append(self._plain_frames(&reader, &index))
        return b"".join(parts)

    @property
    def plain_value_bytes_max(self):
        """The largest value that a reply holds without compression."""
        cdef size_t around = VALUE_HEAD_BYTES - HEADER_BYTES + 1
        return max(self.codec.special_body_bytes, around) - around

    def frame_values(self, size_t first, list values not None, /):
        """Return the replies to GETs that found such values, in parts."""
        cdef const Py_buffer *view
        cdef size_t request
        cdef bytes head
        parts = []
        for value in values:
            self._check(first)
            view, request = _view_of(value), self.framing.firsts[first]
            head = _new_bytes(NULL, VALUE_HEAD_BYTES)
            put_value_head(_start(head), &self.framing, request, <uint8_t *>view.buf, view.len)
            parts += (head, value)
            first += 1
        return parts

    def send_reply(self, size_t index, reply, /):
        self._check(index)
        request_id = self._id(self.framing.firsts[index + 1] - 1)
        return self._opening(index) + self.codec.connection.send_reply(request_id, reply)

    def requests(self, size_t index, /):
        cdef size_t request
        cdef bytes body
        self._check(index)
        requests = []
        for request in range(self.framing.firsts[index], self.framing.firsts[index + 1]):
            body = _new_bytes(NULL, framing_body_bytes(&self.framing, request))
            framing_write_body(&self.framing, request, _start(self.commands), _start(body))
            requests.append(decode_request(body))
        return requests

    def request_ids(self, size_t first, size_t count, /):
        cdef size_t number, request
        named = []
        for number in range(count):
            self._check(first + number)
            request = self.framing.firsts[first + number]
            opcode = framing_prefix(&self.framing, request)[OPCODE_AT]
            named.append((self._id(request), NAMES[opcode]))
        return named

    cdef inline int _check(self, size_t index) except -1:
        if index >= self.framing.count:
            raise IndexError(f"the run has {self.framing.count} commands, none at {index}")
        return 0

    cdef bytes _id(self, size_t request):
        return _new_bytes(framing_prefix(&self.framing, request) + 1, ID_BYTES)

    cdef bytes _plain_frames(self, Reader *reader, size_t *index):
        """Return the frames of results up to the first that is special, which has been checked."""
        cdef Reader ahead = reader[0]
        cdef Output output = Output(NULL, 0, 0)
        cdef size_t end = index[0], size = 0
        while reader_left(&ahead):
            self._check(end)
            put_frames(&output, &ahead, &self.framing, end)
            if ahead.has_failed:
                raise ValueError(f"the result of command {end} is malformed")
            if output.body_bytes_max >= self.codec.special_body_bytes:
                break
            end, size = end + 1, output.used
        cdef bytes frames = _new_bytes(NULL, size)
        output = Output(_start(frames), 0, 0)
        while index[0] < end:
            put_frames(&output, reader, &self.framing, index[0])
            index[0] += 1
        return frames

    cdef bytes _opening(self, size_t index):
        """Return the replies to MULTI and the queued commands, if the command is an `Exec`."""
        cdef size_t first = self.framing.firsts[index], last = self.framing.firsts[index + 1] - 1
        cdef size_t request
        if first == last:
            return b""
        frames = []
        for request in range(first, last):
            reply = OK if request == first else QUEUED
            frames.append(self.codec.connection.send_reply(self._id(request), reply))
        return b"".join(frames)

    cdef bytes _special_frame(self, Reader *reader, size_t request):
        """Return the frame of the next result: compressed if that is due, or a refusal."""
        cdef Reader ahead = reader[0]
        cdef Output output = Output(NULL, 0, 0)
        put_body(&output, &ahead, &self.framing, request)
        if output.used > self.codec.frame_bytes_max:
            reader[0] = ahead
            return self._refusal(request, output.used - REPLY_HEAD_BYTES)
        cdef bytes body = _new_bytes(NULL, output.used)
        output = Output(_start(body), 0, 0)
        put_body(&output, reader, &self.framing, request)
        cdef bytes compressed = self.codec.compress(body)
        cdef bytes payload = body if compressed is None else compressed
        cdef bytes frame = _new_bytes(NULL, HEADER_BYTES + len(payload))
        memcpy(_start(frame) + HEADER_BYTES, _start(payload), len(payload))
        frame_seal(_start(frame), len(payload), compressed is not None)
        return frame

    cdef bytes _refusal(self, size_t request, size_t reply_bytes):
        failure = CommandFailure(
            FailureCode.REPLY_TOO_LARGE,
            reply_bytes=reply_bytes,
            reply_bytes_max=self.codec.reply_bytes_max,
        )
        quota = vtp.ErrorCode.QUOTA_EXCEEDED
        refusal = vtp.ErrorReply(quota.code, quota.title, failure.message)
        return self.codec.connection.send_reply(self._id(request), refusal)
