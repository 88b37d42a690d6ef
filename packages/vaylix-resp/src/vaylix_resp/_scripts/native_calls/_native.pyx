# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, auto_pickle=False
# cython: binding=False
"""Runs the calls of a batch without Python objects; `_native.pyi` documents the interface."""

cimport cython
from cpython.buffer cimport PyBUF_WRITABLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.mem cimport PyMem_Calloc, PyMem_Free, PyMem_Malloc, PyMem_Realloc
from cpython.pycapsule cimport PyCapsule_GetPointer, PyCapsule_IsValid
from libc.math cimport fabs
from libc.stdint cimport *
from libc.stdlib cimport bsearch, qsort
from libc.string cimport memchr, memcmp, memcpy, memset
from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec

from vaylix_protocol import FRAME_BYTES_MAX
from vaylix_resp._commands import LAST_BYTES_MAX
from vaylix_resp._commands.databases import PREFIXES
from vaylix_resp._scripts import limits
from vaylix_resp._scripts.entries import name_of
from vaylix_resp._scripts.numbers import number_text

include "../../_direct/runs/output.pxi"
include "../../_direct/runs/arguments.pxi"
include "../../_direct/runs/commands.pxi"
include "../../_direct/runs/hashes.pxi"
include "../../_direct/runs/replies.pxi"
include "batch.pxi"
include "lua_calls.pxi"
include "execution.pxi"

cdef const char* EXECUTOR_CAPSULE = "vaylix_storage.execute.1"
cdef Entry NO_ENTRY = Entry(Argument(NULL, 0), 0, 0)
cdef tuple DATABASE_PREFIXES = PREFIXES[1:]
cdef size_t LAST_BYTES_LIMIT = LAST_BYTES_MAX
cdef uint64_t VALUE_BYTES_MAX = limits.NATIVE_VALUE_BYTES_MAX
cdef int64_t RESULT_BYTES_MAX = limits.RESULT_BYTES_MAX
cdef int INHERITED_KIB_MAX = limits.INHERITED_BYTES_MAX // 1024
cdef double TIMER_SLACK_SECONDS = limits.TIMER_SLACK_SECONDS
cdef object TIMER_SECONDS = limits.TIMER_SECONDS


cdef double monotonic() noexcept:
    cdef timespec time
    clock_gettime(CLOCK_MONOTONIC, &time)
    return time.tv_sec + time.tv_nsec * 1e-9


cdef int pack_result(Output* out, lua_State* lua, int index) except -1:
    cdef int kind = lua_type(lua, index)
    if kind == LUA_TNUMBER:
        number = lua_tonumber(lua, index)
        # As `numbers.integer_of`.
        return pack_int(out, <int64_t>number if fabs(number) < 2.0**63 else INT64_MIN)
    if kind == LUA_TSTRING:
        return pack(out, string_at(lua, index))
    return pack_nil(out) if kind == LUA_TNIL else pack_bool(out, True)


# The garbage collector of Python 3.11 crashes if it clears a memoryview whose buffer is in use.
@cython.no_gc
@cython.final
cdef class NativeCalls:
    cdef State state
    cdef Output out
    cdef dict functions
    cdef Py_buffer position
    cdef object set_timer
    cdef list owners
    # The replies in front of those in `out`.
    cdef list parts
    cdef public int64_t python_bytes

    def __cinit__(self, dict functions not None, position, set_timer):
        self.functions, self.set_timer = functions, set_timer
        PyObject_GetBuffer(position, &self.position, PyBUF_WRITABLE)
        assert self.position.len == sizeof(int64_t)
        command = &self.state.log_command
        command.is_part = command.has_port_commands = command.has_map_commands = True
        open_output(command)
        open_output(&self.state.text)
        open_output(&self.out)

    def __dealloc__(self):
        PyBuffer_Release(&self.position)
        close_output(&self.state.log_command)
        close_output(&self.state.text)

    def attach(self, const char* lua_path, executor, use_native):
        global running
        if not (PyCapsule_IsValid(executor, EXECUTOR_CAPSULE) and find_lua_functions(lua_path)):
            return False
        self.state.execute = <Execute>PyCapsule_GetPointer(executor, EXECUTOR_CAPSULE)
        running = &self.state
        try:
            use_native()
        finally:
            running = NULL
        return self.state.lua != NULL

    def run(self, bytes message not None, size_t count, host):
        global running
        cdef State* state = &self.state
        cdef Argument whole = view_of(message)
        cdef Input source = Input(whole.data, whole.data + whole.size)
        self.owners, self.parts, self.python_bytes = [], [], 0
        running = state
        try:
            sources = read_batch(&source, &state.batch, self.owners)
            state.declared = <Key**>allocate(state.batch.operand_count, sizeof(Key*))
            state.log_command.value_bytes_max = min(state.batch.value_bytes_max, VALUE_BYTES_MAX)
            count = self.run_calls(sources, count, host)
            self.set_timer(0)
            self.flush()
            write_count = pack_writes(&state.batch, &self.out)
            return count, self.parts, write_count, bytes_of(&self.out)
        finally:
            running = NULL
            self.owners = self.parts = None
            free_batch(&state.batch)
            PyMem_Free(state.declared)
            state.declared, state.call.key_count = NULL, 0
            close_output(&self.out)
            open_output(&self.out)

    cdef size_t run_calls(self, list sources, size_t count, host) except 0:
        """Return how many calls have run."""
        cdef Batch* batch = &self.state.batch
        cdef Call* call = &self.state.call
        cdef Operand* operands = batch.operands
        cdef double now = monotonic(), deadline = now + batch.seconds_max, armed_at = 0
        cdef size_t done = 0
        while True:
            (<int64_t*>self.position.buf)[0] = done
            if now > armed_at + TIMER_SLACK_SECONDS:
                self.set_timer(TIMER_SECONDS)
                armed_at = now
            call.is_read_only = operands[1].number
            call.key_numbers, call.key_count = operands + 4, operands[2].number
            call.arguments = call.key_numbers + call.key_count
            call.argument_count = operands[3].number
            call.has_written = call.wants_resp3 = False
            self.run_call(sources[operands[0].number], host)
            operands = call.arguments + call.argument_count
            done += 1
            now = monotonic()
            if done == count or operands == batch.operands + batch.operand_count or now >= deadline:
                return done
            if <int64_t>self.out.size + batch.written_bytes + self.python_bytes > RESULT_BYTES_MAX:
                return done

    cdef int run_call(self, source, host) except -1:
        function = self.functions.get(source)
        if function is None or lua_gc(self.state.lua, LUA_GCCOUNT, 0) >= INHERITED_KIB_MAX:
            function = host.compile(source)
            if isinstance(function, bytes):
                return self.add_reply(function)
        self.state.call.function = function
        declare_keys(&self.state)
        if not self.run_script():
            self.add_reply(host.unusual_reply(source, self.state.call.has_written))
        return 0

    cdef int run_script(self) except -1:
        """Return whether the reply is a usual one, and has been packed."""
        cdef lua_State* lua = self.state.lua
        cdef int base = lua_gettop(lua), top, index
        try:
            lua_rawgeti(lua, LUA_REGISTRYINDEX, self.state.start)
            # The sandbox catches the errors of the script, so only an allocation can fail here.
            if lua_pcall(lua, 0, LUA_MULTRET, 0):
                raise MemoryError()
            top = lua_gettop(lua)
            if top > base + 1:
                pack_array(&self.out, top - base - 1)
                for index in range(base + 2, top + 1):
                    pack_result(&self.out, lua, index)
            elif lua_type(lua, top) == LUA_TBOOLEAN and not lua_toboolean(lua, top):
                return False
            elif lua_type(lua, top) == LUA_TSTRING and string_at(lua, top).size > INLINE_BYTES:
                # The buffer would copy it again as it grows.
                word = string_at(lua, top)
                begin_bytes(&self.out, word.size)
                self.add_reply(copy_of(word))
                self.python_bytes += word.size
            else:
                pack_result(&self.out, lua, top)
            return True
        finally:
            lua_settop(lua, base)

    cdef int add_reply(self, reply) except -1:
        self.flush()
        self.parts.append(reply)
        return 0

    cdef int flush(self) except -1:
        self.parts.append(bytes_of(&self.out))
        self.python_bytes += self.out.size
        self.out.size = 0
        return 0

    def settings(self):
        return self.state.batch.now_ms, self.state.batch.value_bytes_max

    def current_call(self):
        cdef size_t at
        numbers = {}
        for at in range(self.state.call.key_count):
            number = self.state.call.key_numbers[at].number
            numbers[copy_of(self.key(number).stored_name)] = number
        return numbers, self.state.call.is_read_only

    def take(self, size_t number):
        cdef Key* key = self.key(number)
        cdef Entry entry = key.entry
        key.is_in_python = True
        value = None if entry.value.data == NULL else copy_of(entry.value)
        is_changed, is_replaced = key.effect != UNCHANGED, key.effect == NEW_VALUE
        return value, entry.kind, entry.expires_at_ms, key.is_absent, is_changed, is_replaced

    def put_back(self, size_t number, entry, bint is_absent, bint is_changed, bint is_replaced, /):
        cdef Key* key = self.key(number)
        if entry is None:
            key.entry = NO_ENTRY
        elif is_changed:
            value = entry.value
            store(key, Entry(view_of(value), entry.expires_at_ms, entry.kind))
        key.effect = NEW_VALUE if is_replaced else NEW_EXPIRY if is_changed else UNCHANGED
        key.is_absent, key.is_in_python = is_absent, False

    cdef Key* key(self, size_t number) except NULL:
        if not 0 < number <= self.state.batch.key_count:
            raise IndexError("the running batch has no such key")
        return &self.state.batch.keys[number - 1]
