# Turns results from bytes into the objects of `_results.py`.

from vaylix_storage.keyspace import _results

cdef object OK = _results.Answer.OK
cdef object NOT_FOUND = _results.Answer.NOT_FOUND
cdef dict FAILURE_CODES = {
    ex.OUTCOME_NOT_AN_INTEGER: _results.FailureCode.NOT_AN_INTEGER,
    ex.OUTCOME_OVERFLOW: _results.FailureCode.NUMERIC_OVERFLOW,
    ex.OUTCOME_TOO_LARGE: _results.FailureCode.REPLY_TOO_LARGE,
    ex.OUTCOME_VALUE_TOO_LARGE: _results.FailureCode.VALUE_TOO_LARGE,
    ex.OUTCOME_WRONG_KIND: _results.FailureCode.WRONG_KIND,
}


def decode_results(bytes results not None):
    """Return results as objects; ValueError if they are malformed."""
    return read_results(reader_at(results, 0), [])


cdef list read_results(ex.Reader reader, list results):
    """Append all results to the list, and return it."""
    while reader.at < reader.end:
        results.append(read_result(&reader, False))
    return results


cdef int malformed_results() except -1:
    raise ValueError("these bytes are not results of the executor")


cdef inline uint64_t read_number(ex.Reader *reader, size_t width) except? 0xDEADBEEF:
    cdef uint64_t number = 0
    if not ex.mp_number(reader, width, &number):
        malformed_results()
    return number


cdef bytes read_bytes(ex.Reader *reader):
    cdef uint64_t size = read_number(reader, 4)
    cdef const char *start = <const char *>reader.at
    if not ex.mp_advance(reader, size):
        malformed_results()
    return PyBytes_FromStringAndSize(start, size)


cdef object read_optional_value(ex.Reader *reader):
    cdef uint64_t kind = read_number(reader, 1)
    if kind == ex.RESULT_VALUE:
        return read_bytes(reader)
    if kind != ex.RESULT_NOT_FOUND:
        malformed_results()
    return None


cdef tuple read_items(ex.Reader *reader):
    cdef uint64_t _, count = read_number(reader, 4)
    items = []
    for _ in range(count):
        key = read_bytes(reader)
        kind = read_number(reader, 1)
        revision = read_number(reader, 7)
        expires_at_ms = read_number(reader, 8)
        value = read_optional_value(reader)
        if kind:
            items.append(_results.TypedItem(key, value, revision, expires_at_ms, kind))
        else:
            items.append(_results.Item(key, value, revision, expires_at_ms))
    return tuple(items)


cdef tuple read_parts(ex.Reader *reader):
    cdef uint64_t _, count = read_number(reader, 4)
    return tuple([read_result(reader, True) for _ in range(count)])


cdef object read_result(ex.Reader *reader, bint is_part):
    cdef uint64_t _, count, kind = read_number(reader, 1)
    if kind == ex.RESULT_OK:
        return OK
    if kind == ex.RESULT_NOT_FOUND:
        return NOT_FOUND
    if kind == ex.RESULT_VALUE:
        return read_bytes(reader)
    if kind == ex.RESULT_BOOL:
        return read_number(reader, 1) != 0
    if kind == ex.RESULT_COUNT:
        return read_number(reader, 8)
    if kind == ex.RESULT_INTEGER:
        return <int64_t>read_number(reader, 8)
    if kind == ex.RESULT_VALUES:
        count = read_number(reader, 4)
        return tuple([read_optional_value(reader) for _ in range(count)])
    if kind == ex.RESULT_SUM:
        value = <int64_t>read_number(reader, 8)
        has_ttl = read_number(reader, 1)
        ttl_ms = read_number(reader, 8)
        return _results.Sum(value, <object>ttl_ms if has_ttl else None)
    if kind == ex.RESULT_ITEMS:
        now_ms = read_number(reader, 8)
        return _results.Items(now_ms, read_items(reader))
    if is_part and kind != ex.RESULT_FAILURE:
        malformed_results()
    if kind == ex.RESULT_EXEC:
        return _results.ExecResult(read_parts(reader))
    if kind == ex.RESULT_ATOMIC:
        now_ms = read_number(reader, 8)
        succeeded = read_number(reader, 1) != 0
        revision = read_number(reader, 8)
        parts = read_parts(reader)
        return _results.AtomicResult(now_ms, succeeded, revision, parts, read_items(reader), False)
    code = FAILURE_CODES.get(read_number(reader, 1))
    if kind != ex.RESULT_FAILURE or code is None:
        malformed_results()
    key = read_bytes(reader)
    quoted = read_bytes(reader)
    reply_bytes = read_number(reader, 8)
    return _results.CommandFailure(code, key, quoted, reply_bytes, read_number(reader, 8))
