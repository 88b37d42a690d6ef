# Carries out the command on Lua's stack with the port's translator and the storage's executor.
# No function here can raise a Lua error.

cdef enum:
    COMMAND_BYTES_MAX = 65536
    NUMBER_BYTES_MAX = 32


cdef int try_command(lua_State* lua) noexcept:
    """Return 1 with the reply in `State.text`, 0 if Python must decide, or -1 without memory."""
    try:
        return run_command(running, lua)
    except BaseException:
        return -1


cdef int run_command(State* state, lua_State* lua) except -1:
    cdef Output* text = &state.text
    cdef Output* command = &state.log_command
    cdef size_t value_bytes_max = command.value_bytes_max
    cdef int count = lua_gettop(lua)
    cdef Argument result
    text.size = command.size = 0
    if count == 1 and lua_type(lua, 1) == LUA_TSTRING and is_word(string_at(lua, 1), "TIME"):
        put_number(text, c'*', 2)
        put_decimal(text, state.batch.now_ms // 1000)
        put_decimal(text, state.batch.now_ms % 1000 * 1000)
        return True
    if state.call.wants_resp3 or lua_type(lua, 2) != LUA_TSTRING:
        return False
    cdef Key* key = find_declared(state, string_at(lua, 2))
    if key == NULL or key.is_in_python or key.entry.value.size > value_bytes_max:
        return False
    # Python refuses a value above the limit even if it is not stored. A number can be that long.
    if value_bytes_max < NUMBER_BYTES_MAX or not put_command(text, lua, count, value_bytes_max):
        return False

    cdef Input source = Input(text.data, text.data + text.size)
    cdef int kind = take_command(&source, command)
    if kind == NOT_TAKEN or (state.call.is_read_only and command.data[1] < TAG_GET):
        return False
    cdef Entry entry = NO_ENTRY if key.is_absent else key.entry
    effect = state.execute(Argument(command.data, command.size), state.batch.now_ms, &entry, &result)
    if effect == REFUSED or entry.value.size > value_bytes_max:
        return False
    if effect != UNCHANGED:
        apply_effect(&state.batch, key, effect, entry)
        state.call.has_written = True
    source = Input(result.data, result.data + result.size)
    text.size = 0
    put_reply(&source, text, kind, 2)
    return True


cdef inline Argument string_at(lua_State* lua, int index) noexcept:
    """Return a value that is a string. Lua would allocate memory to convert a number."""
    cdef Argument word
    word.data = <const uint8_t*>lua_tolstring(lua, index, &word.size)
    return word


cdef int put_command(Output* out, lua_State* lua, int count, size_t word_bytes_max) except -1:
    """Write the arguments in RESP; return whether all are short strings or numbers."""
    cdef int index
    put_number(out, c'*', count)
    for index in range(1, count + 1):
        if index == 2:
            # The executor gets the entry, and wants no key. So databases and escapes cost nothing.
            put(out, b"$0\r\n\r\n", 6)
        elif lua_type(lua, index) == LUA_TSTRING:
            word = string_at(lua, index)
            if word.size > word_bytes_max or out.size + word.size > COMMAND_BYTES_MAX:
                return False
            put_word(out, word)
        elif lua_type(lua, index) == LUA_TNUMBER:
            number = lua_tonumber(lua, index)
            if fabs(number) <= 2.0**62 and number == <int64_t>number:
                put_decimal(out, <int64_t>number)
            else:
                digits = number_text(number)
                put_word(out, view_of(digits))
        else:
            return False
    return True


cdef int put_word(Output* out, Argument word) except -1:
    put_number(out, c'$', word.size)
    put(out, word.data, word.size)
    return put(out, b"\r\n", 2)


cdef int put_decimal(Output* out, int64_t number) except -1:
    """Write a number as a bulk string."""
    cdef Output line
    open_output(&line)
    put_number(&line, c':', number)
    return put_word(out, Argument(line.data + 1, line.size - 3))


cdef int compare_keys(const void* one, const void* other) noexcept nogil:
    cdef Argument left = (<Key**>one)[0].client_name, right = (<Key**>other)[0].client_name
    if left.size != right.size:
        return -1 if left.size < right.size else 1
    return memcmp(left.data, right.data, left.size)


cdef void declare_keys(State* state) noexcept:
    cdef size_t at
    for at in range(state.call.key_count):
        state.declared[at] = &state.batch.keys[state.call.key_numbers[at].number - 1]
    if state.call.key_count > 1:
        qsort(state.declared, state.call.key_count, sizeof(Key*), compare_keys)


cdef Key* find_declared(State* state, Argument name) noexcept:
    cdef Key wanted
    cdef Key* pointer = &wanted
    wanted.client_name = name
    found = bsearch(&pointer, state.declared, state.call.key_count, sizeof(Key*), compare_keys)
    return (<Key**>found)[0] if found else NULL
