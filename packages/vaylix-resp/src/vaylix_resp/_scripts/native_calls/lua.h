/* The used part of the C API of Lua 5.1. lupa links Lua into its module, and ships no header.
 * The functions are looked up at run time, since a build of lupa need not export them. */
#ifndef VAYLIX_LUA_H
#define VAYLIX_LUA_H

#include <dlfcn.h>
#include <stddef.h>

typedef struct lua_State lua_State;
typedef int (*lua_CFunction)(lua_State *);
typedef void *(*lua_Alloc)(void *, void *, size_t, size_t);

enum { LUA_REGISTRYINDEX = -10000, LUA_FIRST_UPVALUE = -10003, LUA_MULTRET = -1, LUA_GCCOUNT = 3 };
enum { LUA_TNIL = 0, LUA_TBOOLEAN = 1, LUA_TNUMBER = 3, LUA_TSTRING = 4 };

#define LUA_FUNCTIONS(F) \
    F(int, luaL_ref, (lua_State *, int)) \
    F(void, lua_call, (lua_State *, int, int)) \
    F(void, lua_createtable, (lua_State *, int, int)) \
    F(int, lua_error, (lua_State *)) \
    F(int, lua_gc, (lua_State *, int, int)) \
    F(lua_Alloc, lua_getallocf, (lua_State *, void **)) \
    F(int, lua_gettop, (lua_State *)) \
    F(void, lua_insert, (lua_State *, int)) \
    F(int, lua_pcall, (lua_State *, int, int, int)) \
    F(void, lua_pushboolean, (lua_State *, int)) \
    F(void, lua_pushcclosure, (lua_State *, lua_CFunction, int)) \
    F(void, lua_pushlstring, (lua_State *, const char *, size_t)) \
    F(void, lua_pushnumber, (lua_State *, double)) \
    F(void, lua_pushvalue, (lua_State *, int)) \
    F(void, lua_rawgeti, (lua_State *, int, int)) \
    F(void, lua_rawseti, (lua_State *, int, int)) \
    F(void, lua_setallocf, (lua_State *, lua_Alloc, void *)) \
    F(void, lua_setfield, (lua_State *, int, const char *)) \
    F(void, lua_settop, (lua_State *, int)) \
    F(int, lua_toboolean, (lua_State *, int)) \
    F(const char *, lua_tolstring, (lua_State *, int, size_t *)) \
    F(double, lua_tonumber, (lua_State *, int)) \
    F(int, lua_type, (lua_State *, int))

#define DECLARE(result, name, parameters) static result (*name) parameters;
#define REQUIRE(result, name, parameters) if (!dlsym(library, #name)) return 0;
#define ASSIGN(result, name, parameters) name = (result (*) parameters)dlsym(library, #name);

LUA_FUNCTIONS(DECLARE)

/* Returns whether a loaded library exports all the functions. */
static int find_lua_functions(const char *path) {
    void *library = dlopen(path, RTLD_NOW | RTLD_NOLOAD);
    if (!library) return 0;
    LUA_FUNCTIONS(REQUIRE)
    LUA_FUNCTIONS(ASSIGN)
    return 1;
}

#endif
