# The C functions that Lua calls: the start of a script, and `redis.call`.
#
# A Lua error is a longjmp, which skips all cleanup, and any Lua function that allocates can raise
# one. So only functions that are declared `nogil` call those: Cython then rejects Python objects
# in them. All their memory belongs to the `State`.

cdef extern from "lua.h" nogil:
    ctypedef struct lua_State
    ctypedef int (*lua_CFunction)(lua_State*) noexcept nogil
    enum:
        LUA_REGISTRYINDEX, LUA_FIRST_UPVALUE, LUA_MULTRET, LUA_GCCOUNT
        LUA_TNIL, LUA_TBOOLEAN, LUA_TNUMBER, LUA_TSTRING
    bint find_lua_functions(const char*)

    # These raise no Lua error, as they are used here.
    int lua_gc(lua_State*, int, int)
    int lua_gettop(lua_State*)
    void lua_insert(lua_State*, int)
    int lua_pcall(lua_State*, int, int, int)
    void lua_pushboolean(lua_State*, int)
    void lua_pushnumber(lua_State*, double)
    void lua_pushvalue(lua_State*, int)
    void lua_rawgeti(lua_State*, int, int)
    void lua_settop(lua_State*, int)
    bint lua_toboolean(lua_State*, int)
    const char* lua_tolstring(lua_State*, int, size_t*)
    double lua_tonumber(lua_State*, int)
    int lua_type(lua_State*, int)

    # These can.
    int luaL_ref(lua_State*, int)
    void lua_call(lua_State*, int, int)
    void lua_createtable(lua_State*, int, int)
    int lua_error(lua_State*)
    void lua_pushcclosure(lua_State*, lua_CFunction, int)
    void lua_pushlstring(lua_State*, const char*, size_t)
    void lua_rawseti(lua_State*, int, int)
    void lua_setfield(lua_State*, int, const char*)

cdef extern from "free_lists.h" nogil:
    void use_free_lists(lua_State*)

ctypedef int (*Execute)(Argument, uint64_t, Entry*, Argument*) except -1

cdef struct Call:
    # The number that `Interpreter.compile` has returned.
    int function
    bint is_read_only
    Operand* key_numbers
    size_t key_count
    Operand* arguments
    size_t argument_count
    bint has_written
    bint wants_resp3

cdef struct State:
    lua_State* lua
    # The index of `start_script` in Lua's registry.
    int start
    Execute execute
    Batch batch
    Call call
    # The keys of the call, sorted by the client's name.
    Key** declared
    # A command in RESP, and then its reply.
    Output text
    Output log_command

# Set while a `NativeCalls` is inside Lua.
cdef State* running = NULL


cdef public int luaopen_native_calls(lua_State* lua) noexcept nogil:
    """See `use_native` in `sandbox.lua`."""
    running.lua = lua
    use_free_lists(lua)
    lua_pushcclosure(lua, start_script, 1)
    running.start = luaL_ref(lua, LUA_REGISTRYINDEX)
    for index in range(1, 3):
        lua_pushvalue(lua, index)
        lua_pushcclosure(lua, redis_call, 1)
    lua_pushcclosure(lua, set_version, 0)
    return 3


cdef int set_version(lua_State* lua) noexcept nogil:
    if running:
        running.call.wants_resp3 = lua_tonumber(lua, 1) == 3
    return 0


cdef inline void push_word(lua_State* lua, Argument word) noexcept nogil:
    lua_pushlstring(lua, <const char*>word.data, word.size)


cdef int start_script(lua_State* lua) noexcept nogil:
    """Call the upvalue, which is `run` of `sandbox.lua`, and return its results."""
    cdef Call* call = &running.call
    cdef size_t at
    lua_pushvalue(lua, LUA_FIRST_UPVALUE)
    lua_pushnumber(lua, call.function)
    lua_createtable(lua, call.key_count, 0)
    for at in range(call.key_count):
        push_word(lua, running.batch.keys[call.key_numbers[at].number - 1].client_name)
        lua_rawseti(lua, -2, at + 1)
    lua_createtable(lua, call.argument_count, 0)
    for at in range(call.argument_count):
        push_word(lua, call.arguments[at].word)
        lua_rawseti(lua, -2, at + 1)
    lua_call(lua, 3, LUA_MULTRET)
    return lua_gettop(lua)


cdef int redis_call(lua_State* lua) noexcept nogil:
    """`redis.call` or `redis.pcall`. The upvalue is the form of it that asks Python."""
    # `NativeCalls.run` holds the GIL, so the cast is safe.
    cdef int status = (<lua_CFunction><void*>try_command)(lua) if running else 0
    if status < 0:
        # No script can catch this error.
        lua_pushlstring(lua, "not enough memory", 17)
        return lua_error(lua)
    if status:
        push_reply(lua, running.text.data)
    else:
        lua_pushvalue(lua, LUA_FIRST_UPVALUE)
        lua_insert(lua, 1)
        lua_call(lua, lua_gettop(lua) - 1, 1)
    return 1


cdef const uint8_t* push_reply(lua_State* lua, const uint8_t* at) noexcept nogil:
    """Push a reply that `put_reply` has written in RESP2; return its end."""
    cdef uint8_t marker = at[0]
    cdef bint is_negative = at[1] == c'-'
    cdef uint64_t number = 0, index
    if marker == c'+':
        lua_createtable(lua, 0, 1)
        lua_pushlstring(lua, "OK", 2)
        lua_setfield(lua, -2, "ok")
        return at + 5
    at += 1 + is_negative
    while at[0] != c'\r':
        number = 10 * number + (at[0] - c'0')
        at += 1
    at += 2
    if marker == c':':
        lua_pushnumber(lua, -<double>number if is_negative else <double>number)
    elif is_negative:
        lua_pushboolean(lua, False)
    elif marker == c'$':
        lua_pushlstring(lua, <const char*>at, number)
        at += number + 2
    else:
        lua_createtable(lua, number, 0)
        for index in range(number):
            at = push_reply(lua, at)
            lua_rawseti(lua, -2, index + 1)
    return at
