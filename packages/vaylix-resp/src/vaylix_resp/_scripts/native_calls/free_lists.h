/* Free lists in front of lupa's allocator, which enforces the memory limit. Each script makes the
 * same few tables, and Lua frees them in bursts that overflow the cache of malloc. */
#include <stdlib.h>

#include "lua.h"

enum { BLOCK_BYTES_MAX = 256, KEPT_BYTES_MAX = 256 * 1024 };

typedef struct {
    lua_Alloc allocate;
    void *context;
    size_t kept_bytes;
    /* By exact size, which lupa's count needs. A free block begins with the address of the next. */
    void *first[BLOCK_BYTES_MAX + 1];
} FreeLists;

static inline void *pop_block(FreeLists *lists, size_t size) {
    void *block = lists->first[size];
    lists->first[size] = *(void **)block;
    lists->kept_bytes -= size;
    return block;
}

static void release_blocks(FreeLists *lists) {
    for (size_t size = 0; size <= BLOCK_BYTES_MAX; size++)
        while (lists->first[size]) lists->allocate(lists->context, pop_block(lists, size), size, 0);
}

static void *allocate_from_lists(void *context, void *block, size_t old_size, size_t size) {
    FreeLists *lists = context;
    if (!block && size == 0) return NULL;
    if (!block && size <= BLOCK_BYTES_MAX && lists->first[size]) return pop_block(lists, size);
    if (size == 0 && old_size >= sizeof(void *) && old_size <= BLOCK_BYTES_MAX) {
        /* All are released, so that sizes that are no longer used cannot fill the lists. */
        if (lists->kept_bytes + old_size > KEPT_BYTES_MAX) release_blocks(lists);
        *(void **)block = lists->first[old_size];
        lists->first[old_size] = block;
        lists->kept_bytes += old_size;
        return NULL;
    }
    void *result = lists->allocate(lists->context, block, old_size, size);
    if (result || size == 0) return result;
    /* The kept blocks must not count against the limit. */
    release_blocks(lists);
    return lists->allocate(lists->context, block, old_size, size);
}

/* The lists are never freed: the interpreter lives as long as the worker. */
static void use_free_lists(lua_State *lua) {
    FreeLists *lists = calloc(1, sizeof *lists);
    if (!lists) return;
    lists->allocate = lua_getallocf(lua, &lists->context);
    lua_setallocf(lua, allocate_from_lists, lists);
}
