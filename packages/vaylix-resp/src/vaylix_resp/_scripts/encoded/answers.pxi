# Turns the replies of the worker, and the results of the commands of an ATOMIC, into RESP.

cdef int put_script_reply(Output* out, reply, int version) except -1:
    """Write a `Reply` of `messages.py`, or the `Value` that has replaced its `Tokens`."""
    cdef int overflow = 0
    cdef int64_t number
    cdef bytes data
    if type(reply) is int:
        number = PyLong_AsLongLongAndOverflow(reply, &overflow)
        if not overflow:
            return put_number(out, c':', number)
    elif type(reply) is bytes:
        put_number(out, c'$', len(reply))
        put(out, start_of(reply), len(reply))
        return put(out, b"\r\n", 2)
    elif type(reply) is list:
        put_number(out, c'*', len(reply))
        for element in <list>reply:
            put_script_reply(out, element, version)
        return 0
    elif reply is True:
        return put(out, b"+OK\r\n", 5)
    elif reply is None:
        return put_null(out, version)
    data = encode(reply, version)
    return put(out, start_of(data), len(data))


cdef int put_part_reply(Output* out, result, uint8_t kind, int version) except -1:
    """Write the result of a write of `command_name`: OK, a flag or a count."""
    if kind == SET_IF and result is False:
        return put_null(out, version)
    if kind != SET_IF and (type(result) is bool or type(result) is int):
        return put_number(out, c':', result)
    return put(out, b"+OK\r\n", 5)
